"""Usage: dashboard.py DASHBOARD.json RULES.yml METRICS

Checks that every metric in the dashboard and the alert rules exists, and that the dashboard's expressions are valid
PromQL. METRICS is any text that lists the metric names, such as docs/reference/metrics.md or /metrics output.
Needs PyYAML, and promtool (Debian: prometheus) for the PromQL check.
"""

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
print(len(asked), "expressions,", len(names), "metrics; missing:", *missing or ["none"])
print(trouble, end="\n" if trouble else "")
sys.exit(bool(trouble or missing))
