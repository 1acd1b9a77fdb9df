"""dashboard.py DASHBOARD.json RULES.yml TOLD: does the program tell every metric that the dashboard and the alert rules ask
for, and are the dashboard's expressions PromQL? TOLD: any text with the names, such as docs/guides/operations.md or what /metrics
gave. Needs PyYAML, and promtool (Debian: prometheus) for the second question."""

import json, re, shutil, subprocess, sys, tempfile, yaml

board, rules, told = (open(name).read() for name in sys.argv[1:])
asked = [t["expr"] for panel in json.loads(board)["panels"] for t in panel["targets"]]
alerts = [rule["expr"] for group in yaml.safe_load(rules)["groups"] for rule in group["rules"]]
names = {name for expr in asked + alerts for name in re.findall(r"(?:starling|process)_\w+", expr)}
missing = sorted(names - set(re.findall(r"(?:starling|process)_\w+", told)))

trouble = ""
if shutil.which("promtool"):
    plain = [{"record": f"a:b{i}", "expr": e.replace("$__rate_interval", "5m")} for i, e in enumerate(asked)]
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump({"groups": [{"name": "x", "rules": plain}]}, file)
        file.flush()
        done = subprocess.run(["promtool", "check", "rules", file.name], capture_output=True, text=True)
    trouble = done.stderr.strip() if done.returncode else ""
print(len(asked), "expressions,", len(names), "metrics; not told:", *missing or ["none"])
print(trouble, end="\n" if trouble else "")
sys.exit(bool(trouble or missing))
