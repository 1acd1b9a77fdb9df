#!/usr/bin/env bash
# Usage: run.sh BINARY [PYTEST-ARGUMENT...]
#
# Tests the dashboard and both consoles of real federations in Chromium, directly and behind nginx. Screenshots are left
# in target/screenshots. Needs Python 3.10 with venv and the Debian packages chromium and nginx-light. Exits with 77 if
# one is missing. Tests with a sign-in provider need a binary with the feature `connectors`, and are skipped without npm.
set -euo pipefail
STARLING_BINARY=$(realpath "${1:?path of the starling binary}")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
export STARLING_BINARY PATH=$PATH:/usr/sbin PYTHONDONTWRITEBYTECODE=1

for program in python3 chromium nginx; do
  command -v "$program" > /dev/null || { echo "SKIPPED the dashboard in a browser: $program is not installed"; exit 77; }
done
tools=target/browser
[ -x "$tools/bin/python" ] || python3 -m venv "$tools"
"$tools/bin/pip" install --quiet --disable-pip-version-check --requirement tests/dashboard/requirements.txt
exec "$tools/bin/pytest" --quiet -rs -p no:cacheprovider tests/dashboard "${@:2}"
