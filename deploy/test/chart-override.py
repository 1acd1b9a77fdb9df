"""Usage: chart-override.py RENDERED.yaml FOLDER

Prints an override for high-availability/docker-compose.yml that gives its containers the configuration, host names,
variables and readiness probe of the Helm chart. The store's Secret is read from FOLDER/store/KEY. Needs PyYAML.
"""
import pathlib, sys, yaml

folder = pathlib.Path(sys.argv[2])
docs = {(d['kind'], d['metadata']['name']): d for d in yaml.safe_load_all(open(sys.argv[1])) if d}

def mount_config(role):
    file = folder / f'{role}.toml'
    file.write_text(docs['ConfigMap', f'fed-{role}']['data'][file.name])
    return f'{file}:/etc/starling/{file.name}:ro'

container = docs['StatefulSet', 'fed-coordinator']['spec']['template']['spec']['containers'][0]
variables = {v['name']: (folder / 'store' / v['valueFrom']['secretKeyRef']['key']).read_text() for v in container['env']}
probe = container['readinessProbe']['grpc']
# A variable without a value is not set, so the workers use the addresses in the ConfigMap.
services = dict(worker=dict(volumes=[mount_config('worker')], environment=dict(STARLING__COORDINATOR=None)))
for index, service in enumerate(['coordinator-a', 'coordinator-b']):
    services[service] = dict(
        volumes=[mount_config('coordinator'), 'ca:/keys:ro', f'{folder}/store:/store:ro'],
        # Operator commands use the name that both coordinators share.
        environment=variables | dict(STARLING_COORDINATOR='https://fed-coordinator:7077'),
        networks=dict(federation=dict(aliases=['fed-coordinator', f'fed-coordinator-{index}'])),
        healthcheck=dict(test=['CMD', 'starling', 'health', f"127.0.0.1:{probe['port']}", '--service', probe['service']]),
    )
print(yaml.safe_dump(dict(services=services)))
