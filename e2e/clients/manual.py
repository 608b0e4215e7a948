"""Makes every REST call, then runs the commands of docs/api.md and docs/billing.md, against a lab's cluster.

A `json` block directly after a `sh` block is its documented output. The real output must have the same keys and
enumerated values; ids, times and messages may differ. The commands must succeed unless an error is documented.
"""

import json
import re
import subprocess
import textwrap
from pathlib import Path

HERE = Path(__file__).parent
DOCS = HERE.parents[1] / "docs"
EXAMPLE = re.compile(r"```sh\n(.*?) *```\n(?:\s*```json\n(.*?)```)?", re.DOTALL)
KEY_OR_CONSTANT = re.compile(r'"\w+":|"[A-Z_]+"')
CLEAN_UP = "delete_tenant tenants/acme\napi DELETE plans/small\napi DELETE webhooks/dns\n"


def run(name: str, script: str) -> None:
    Path(name).write_text((HERE / "prelude.sh").read_text() + script)
    subprocess.run(["bash", name], check=True, stdin=subprocess.DEVNULL)


def check_every_call() -> None:
    run("coverage.sh", (HERE / "every_call.sh").read_text())
    calls = Path("calls").read_text()
    missing = [
        operation["operationId"]
        for path, methods in json.loads(Path("openapi.json").read_text())["paths"].items()
        for method, operation in methods.items()
        if not re.search(rf"^{method.upper()} {path.replace('{id}', '[^/:]+')}(\?|$)", calls, re.MULTILINE)
    ]
    assert not missing, f"add these calls to every_call.sh: {missing}"


def check_manual() -> None:
    examples = EXAMPLE.findall((DOCS / "api.md").read_text() + (DOCS / "billing.md").read_text())
    script = ""
    for number, (commands, documented) in enumerate(examples):
        ignore_status = " || true" if '"error":' in documented else ""
        script += f"echo 'writing example-{number}.out'\n"
        script += f"{{\n{textwrap.dedent(commands)}}} >example-{number}.out{ignore_status}\n"
    run("manual.sh", script + CLEAN_UP)
    for number, (commands, documented) in enumerate(examples):
        output = Path(f"example-{number}.out").read_text()
        missing = [word for word in KEY_OR_CONSTANT.findall(documented) if word not in output]
        assert not missing, f"{commands}printed no {missing}:\n{output}"
        # jq prints null for a selected field that the response lacks.
        assert not re.search(r": ?null\b", output), f"{commands}selected a missing field:\n{output}"
        states = re.findall(r"OPERATION_STATE_(\w+)", output)
        assert states.count("SUCCEEDED") >= commands.count("| wait_for"), f"{commands}did not succeed:\n{output}"


check_every_call()
check_manual()
