"""Generates the package `drover.v1` from the API's .proto files, when the client is installed."""

import tempfile
from importlib.resources import files
from pathlib import Path

from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Generate(BuildHookInterface):
    def initialize(self, version, build_data):
        proto = Path(self.root).resolve().parents[1] / "proto"
        self.out = tempfile.TemporaryDirectory()
        includes = [f"-I{proto}", f"-I{files('grpc_tools') / '_proto'}"]
        outputs = [f"--{kind}_out={self.out.name}" for kind in ("python", "pyi", "grpc_python")]
        if protoc.main(["protoc", *includes, *outputs, *map(str, proto.glob("drover/v1/*.proto"))]):
            raise RuntimeError(f"protoc cannot compile {proto}/drover/v1")
        build_data["force_include"][f"{self.out.name}/drover/v1"] = "drover/v1"
