"""Generates the package `drover.v1` from the API's .proto files, when the client is installed."""

import tempfile
from importlib.resources import files
from pathlib import Path

from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Generate(BuildHookInterface):
    def initialize(self, version, build_data):
        root = Path(self.root).resolve()
        # A source distribution carries its own copy.
        proto = root / "proto" if (root / "proto").is_dir() else root.parents[1] / "proto"
        if self.target_name == "sdist":
            build_data["force_include"] |= {str(proto / part): f"proto/{part}" for part in ("drover/v1", "google")}
            return
        if version == "editable":
            out = root
        else:
            self.scratch = tempfile.TemporaryDirectory()
            out = self.scratch.name
            build_data["force_include"][f"{out}/drover/v1"] = "drover/v1"
        includes = [f"-I{proto}", f"-I{files('grpc_tools') / '_proto'}"]
        outputs = [f"--{kind}_out={out}" for kind in ("python", "pyi", "grpc_python")]
        if protoc.main(["protoc", *includes, *outputs, *map(str, proto.glob("drover/v1/*.proto"))]):
            raise RuntimeError(f"protoc cannot compile {proto}/drover/v1")
