"""Runs the commands of docs/api.md and docs/billing.md against a lab's cluster, and checks that they show each call."""

import json
import os
import re
import subprocess
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
# Writes down the method and the URL, which `api` of the manual gives first.
PRELUDE = 'set -euo pipefail\ntrap \'echo "failed: $BASH_COMMAND" >&2\' ERR\ncurl() { echo "$2 $3" >>calls; command curl "$@"; }\n'

text = (DOCS / "api.md").read_text() + (DOCS / "billing.md").read_text()
script = "".join(re.findall(r"^```sh\n(.*?)^```", text, re.MULTILINE | re.DOTALL))
# The manual names the error of a call that is not meant to succeed there.
script = re.sub(r"^(api .*?) +# refused: (\w+).*$", r"{ \1 2>/dev/null || true; } | tee /dev/stderr | grep \2", script, flags=re.MULTILINE)
subprocess.run(["bash", "-c", PRELUDE + script], check=True, stdin=subprocess.DEVNULL)

calls = Path("calls").read_text().replace(os.environ["DROVER_URL"], "")
missing = [
    operation["operationId"]
    for path, methods in json.loads(Path("openapi.json").read_text())["paths"].items()
    for method, operation in methods.items()
    if not re.search(rf"^{method.upper()} {path.replace('{id}', '[^/:]+')}(\?|$)", calls, re.MULTILINE)
]
assert not missing, f"the manual shows no call of {missing}"
