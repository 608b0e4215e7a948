"""What watches a cluster: a collector of traces, Prometheus, and clients that never rest."""

import json
import re
import subprocess
import threading
import time
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from desk import HOSTS, say
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc


class Collector(trace_service_pb2_grpc.TraceServiceServicer):
    ADDRESS = "10.77.0.1:4317"

    def __init__(self):
        self.spans = []
        self.server = grpc.server(ThreadPoolExecutor(2))
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(self, self.server)
        self.server.add_insecure_port(self.ADDRESS)
        self.server.start()

    def Export(self, request, context):
        for part in request.resource_spans:
            resource = {it.key: it.value.string_value for it in part.resource.attributes}
            self.spans += [(span, resource["service.name"], resource["host.name"]) for scope in part.scope_spans for span in scope.spans]
        return trace_service_pb2.ExportTraceServiceResponse()

    def paths(self, name):
        """Of the trace with a span of this name: each span's names from the root, its service and its host. None while
        a parent is missing."""
        traces = {span.trace_id for span, *_ in self.spans if span.name == name}
        found = sorted((it for it in self.spans if it[0].trace_id in traces), key=lambda it: it[0].start_time_unix_nano)
        by_id = {span.span_id: span for span, *_ in found}
        if len(traces) != 1 or any(span.parent_span_id not in (b"", *by_id) for span in by_id.values()):
            return None

        def path(span):
            return f"{path(by_id[span.parent_span_id])} > {span.name}" if span.parent_span_id else span.name

        return [(path(span), service, host) for span, service, host in found]


class Prometheus:
    """Finds the controllers as the ServiceMonitor does, and has the chart's alerts, which are in `files`."""

    def __init__(self, files):
        self.files, self.began = files, time.time()
        threading.Thread(target=self.discover, daemon=True).start()
        controllers = {"job_name": "controllers", "file_sd_configs": [{"files": ["controllers.json"]}]}
        agents = {"job_name": "agents", "static_configs": [{"targets": [f"{address}:7491" for address in HOSTS.values()]}]}
        config = {"global": {"scrape_interval": "5s"}, "rule_files": [f"{files}/alerts.yaml"], "scrape_configs": [controllers, agents]}
        Path("prometheus.yml").write_text(json.dumps(config))
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=metrics", "--web.listen-address=127.0.0.1:9090"]
        with open("prometheus.log", "w") as log:
            subprocess.Popen(["prometheus", *flags], stdout=log, stderr=log)

    @staticmethod
    def discover():
        """Debian's Prometheus is built without its own discovery for Kubernetes."""
        line = '{.ports[?(@.name=="metrics")].port} {.endpoints[*].addresses[0]}{"\\n"}'
        watch = "kubectl -n drover get endpointslices --selector kubernetes.io/service-name=drover-members --watch -o"
        for change in subprocess.Popen([*watch.split(), f"jsonpath={line}"], stdout=subprocess.PIPE, text=True).stdout:
            port, _, addresses = change.partition(" ")
            Path("controllers.json").write_text(json.dumps([{"targets": [f"{address}:{port}" for address in addresses.split()]}]))

    def history(self, query):
        """The values of each series since the start."""
        form = {"query": query.replace("$__rate_interval", "1m"), "start": self.began, "end": time.time(), "step": 5}
        with urllib.request.urlopen(f"http://127.0.0.1:9090/api/v1/query_range?{urllib.parse.urlencode(form)}", timeout=60) as answer:
            return [[float(value) for _, value in it["values"] if value != "NaN"] for it in json.load(answer)["data"]["result"]]

    def check(self, peaks):
        """`peaks` has the largest values of some panels, by their titles."""
        for panel in json.loads((self.files / "dashboard.json").read_text())["panels"]:
            values = sum(self.history(panel["targets"][0]["expr"]), [])
            assert values, f"the panel {panel['title']} is empty"
            assert max(values) == peaks.get(panel["title"], max(values)), f"{panel['title']} reaches {max(values)}"
            say(f"{panel['title']}: {min(values):.3g} to {max(values):.3g}")
        # No alert waits for a metric or a label that nobody serves.
        names = set(re.findall(r"\b(?:drover|rpc)_\w+", (self.files / "alerts.yaml").read_text()))
        absent = {name for name in names if not self.history(f'count({name}) or count({{{name}!=""}})')}
        # This cluster has no backup target, failover network or web certificate, and its virtio cards report no speed.
        unused = {"drover_backup_target_failing", "drover_target_name", "drover_network_failover_hook_failing", "drover_network_name"}
        assert absent == unused | {"drover_node_uplink_utilization_ratio", "drover_web_certificate_validity_seconds"}, absent
        assert not self.history('ALERTS{alertstate="firing"}')


class Client(threading.Thread):
    """Asks again and again, and keeps the answers and the longest time that one took."""

    def __init__(self, ask, interval):
        super().__init__(daemon=True)
        self.ask, self.interval, self.answers, self.longest, self.ends = ask, interval, [], 0, threading.Event()
        self.start()

    def run(self):
        took = 0
        while not self.ends.wait(max(0, self.interval - took)):
            began = time.monotonic()
            self.answers.append(self.ask(len(self.answers)))
            took = time.monotonic() - began
            self.longest = max(self.longest, took)

    def stop(self, name):
        assert self.is_alive()
        self.ends.set()
        self.join()
        say(f"{name}: {sum(map(bool, self.answers))} of {len(self.answers)} answered, the slowest in {self.longest:.1f} s")
        assert all(self.answers)
        return self.answers
