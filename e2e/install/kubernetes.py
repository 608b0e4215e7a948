"""The chart on a real Kubernetes, and three hosts from their package. While a page of each VPS is fetched every second,
a host is drained, its leader killed, and everything upgraded and rolled back. Before that, controllers with the
operator's own CA are installed, upgraded and removed."""

import collections
import json
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import manual_tasks
from desk import DISK, HOSTS, TIME_SCALE, create_small_guest, each, manual, page, run_steps, say, sh, succeeds, take, troubles, vpsctl, wait
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from watchers import Client, Collector, Prometheus

HERE = Path(__file__).parent
IMAGE = "registry.example/drover-controller"
TRACED = f"OTEL_EXPORTER_OTLP_ENDPOINT=http://{Collector.ADDRESS}"
STORAGE = {"accessModes": ["ReadWriteOnce"]}


def apply(kind, name, spec):
    sh(f"kubectl -n drover apply -f - <<< '{json.dumps({'apiVersion': 'v1', 'kind': kind, 'metadata': {'name': name}, 'spec': spec})}'")


def start_kubernetes():
    Path(".kube").mkdir()
    with open(".kube/log", "w") as log:
        process = subprocess.Popen([HERE / "kubernetes-up"], cwd=".kube", stdout=log, stderr=log)
    wait("Kubernetes", lambda: process.poll() is not None or " Ready" in sh("test -e .kube/config && kubectl get nodes", check=False))
    assert process.poll() is None, "Kubernetes has ended: its logs are in .kube"
    anywhere = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}]}}
    for number in range(11):
        (path := Path(f"volume{number}").absolute()).mkdir()
        apply("PersistentVolume", path.name, STORAGE | {"capacity": {"storage": "4Gi"}, "local": {"path": str(path)}, "nodeAffinity": anywhere})
    say("Kubernetes runs")
    return process


class HttpCollector(BaseHTTPRequestHandler):
    """Receives OTLP over HTTP, and keeps the service name and the name of each span."""

    # Not 4318, so that only OTEL_EXPORTER_OTLP_PROTOCOL can select HTTP.
    ADDRESS = ("10.77.0.1", 4319)
    spans = []

    def do_POST(self):
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        for part in request.resource_spans:
            resource = {it.key: it.value.string_value for it in part.resource.attributes}
            self.spans.extend((resource["service.name"], span.name) for scope in part.scope_spans for span in scope.spans)
        self.send_response(200)
        self.send_header("Content-Type", "application/x-protobuf")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


def failure(command):
    """The exit status and the output of a command that must fail."""
    output, _, status = sh(f"set +x; {command} 2>&1 || echo status=$?").rpartition("status=")
    assert status.isdigit(), f"{command} has succeeded: {status}"
    return int(status), output


def each_controller_requires_tls_and_a_token():
    for port in (30401, 30402, 30403):
        # This context has no saved login.
        client = f"vpsctl --context none --server 10.77.0.1:{port} --timeout {round(30 * TIME_SCALE)}s"
        token = "DROVER_TOKEN_FILE=ca/controller/admin-token"
        assert "own-ca" in sh(f"{token} {client} --ca ca/ca.crt tenant list -o name")
        status, output = failure(f"{token} {client} tenant list")
        assert status == 2 and "unencrypted" in output, output
        status, output = failure(f"{client} tenant list")
        assert status == 9 and "requires TLS" in output, output
        status, output = failure(f"{client} --ca ca/ca.crt tenant list")
        assert status == 9 and "token" in output, output


def an_upgrade_without_its_values_is_refused():
    def release():
        return sh("helm -n drover history drover -o json; kubectl -n drover get statefulset/drover -o jsonpath='{.metadata.generation} {.spec}'")

    before = release()
    # Without any values, Helm would reuse those of the release.
    for values, settings in (("-f first-values.yaml", ["tls", "adminToken"]), (f"--set image.repository={IMAGE}", ["tls", "clusterId", "addresses", "expose"])):
        _, output = failure(f"helm -n drover upgrade drover drover-*.tgz {values}")
        assert "Set tls.secretName=my-ca" in output and all(f"- {setting}: " in output for setting in settings), output
    assert release() == before


def a_cluster_with_its_own_ca_stays_secured():
    collector = ThreadingHTTPServer(HttpCollector.ADDRESS, HttpCollector)
    threading.Thread(target=collector.serve_forever, daemon=True).start()
    manual("chart.md#Install", blocks=[1, 2], IMAGE=IMAGE)
    sh("cp values.yaml first-values.yaml")
    manual("chart.md#Your own CA", blocks=[1])
    manual("chart.md#Traces", COLLECTOR="http://%s:%d" % HttpCollector.ADDRESS)
    manual("chart.md#Install", blocks=[3])
    manual("chart.md#Your own CA", blocks=[2])
    vpsctl("tenant create own-ca")
    each_controller_requires_tls_and_a_token()

    version = take("next")
    an_upgrade_without_its_values_is_refused()
    manual("chart.md#Upgrade")
    assert images() == [f"{IMAGE}:{version}"] * 3
    each_controller_requires_tls_and_a_token()

    vpsctl("tenant create upgraded")
    wait("a trace over HTTP", lambda: any(name.endswith("CreateTenant") for _, name in HttpCollector.spans), patience=30)
    services = {service for service, _ in HttpCollector.spans}
    assert services == {"hosting-controller"}, services

    # The next installation uses the same names and ports.
    sh("helm -n drover uninstall drover --wait --cascade foreground; kubectl delete namespace drover; rm -r values.yaml .config/drover")
    collector.shutdown()
    take("first")
    say("a cluster with its own CA stays secured")


def add_host(host):
    if host == "host3":
        manual("hosts.md#Configuration management", HOST=host, ADDRESS=HOSTS[host], DISK=DISK)
    else:
        manual("hosts.md#Adding a host", HOST=host, DISK=DISK)
    wait(f"{host} to join", lambda: f"nodes/{host}/" in sh("vpsctl -o json pool list"))
    # As in the demonstration: encryption takes emulated hosts many times as long. three_machines has it on.
    sh(f"printf '%s\\n' {TRACED} DROVER_MIGRATION_ENCRYPTION=off >> /etc/drover/agent.env", host)
    manual("monitoring.md#Metrics", host, blocks=[1], ADDRESS=HOSTS[host])


def install():
    # An upgraded agent must reconnect within the lease, which is therefore scaled like the lab's other deadlines.
    Path("values.yaml").write_text(f"nodeLease: {round(15 * TIME_SCALE)}s\notlpEndpoint: http://{Collector.ADDRESS}\nmetrics: {{dashboard: true}}\n")
    manual("chart.md#Install", IMAGE=IMAGE)
    each(add_host, HOSTS)
    wait("all checks to pass", lambda: succeeds("vpsctl doctor"))
    sh("tar -xf drover-*.tgz")


def create_websites():
    addresses = ["10.78.0.11", "10.78.0.12"]
    for name, address in zip(("web1", "web2"), addresses):
        create_small_guest(name, "host1", address)
        wait(f"the website of {name}", lambda: page(address, patience=5))
        say(f"the website of {name} runs")
    return addresses


def a_drain_is_one_trace(kubernetes, collector):
    # The bandwidth limit makes the drain outlast the leader.
    drain = json.loads(sh(f"{TRACED} vpsctl -o json node drain host1 --bandwidth-max 4MiB --detach"))["name"]
    # A killed process takes along the spans that it has not sent.
    time.sleep(7)
    leader = vpsctl("cluster status")["leader_id"]
    container = sh(f"kubectl -n drover get pod drover-{leader} -o jsonpath='{{.status.containerStatuses[0].containerID}}'").split("/")[-1]
    sh(f"nsenter --mount --target {kubernetes.pid} ctr -n k8s.io tasks kill --signal KILL {container}")
    assert vpsctl(f"operation wait {drain}")["resumed_count"] > 0
    assert vpsctl("node show host1")["domain_count"] == 0

    def whole():
        paths = collector.paths("drain_node") or []
        return sum(path.endswith(" guest") for path, *_ in paths) == 4 and paths

    paths = wait("the whole trace", whole)
    for (path, service, host), count in collections.Counter(paths).items():
        print(f"{count:3} {service:18} {host:10} {path}")
    assert all(path.startswith("vpsctl") for path, *_ in paths)

    def hosts(end, of):
        return {host for path, service, host in paths if path.endswith(f"DrainNode > drain_node > migrate_domain > {end}") and service == of}

    destinations = {domain["node"].removeprefix("nodes/") for domain in vpsctl("domain list")}
    assert hosts("raft commit", "drover-controller")
    assert hosts("StartMigration", "drover-agent") == hosts("send guest > pause: last pages", "drover-vmm") == {"host1"}
    assert hosts("PrepareIncoming", "drover-agent") == hosts("receive guest", "drover-vmm") == destinations
    vpsctl("node uncordon host1")


def images():
    return sh("kubectl -n drover get pods -o jsonpath='{.items[*].spec.containers[0].image}'").split()


def upgrade_and_rollback_under_load():
    before, version = images(), take("next")
    for host in HOSTS:
        manual_tasks.upgrade("Agents", [host])
    writer = Client(lambda number: vpsctl(f"tenant create t{number}", check=False), 0.1)
    manual("chart.md#Upgrade")
    assert images() == [f"{IMAGE}:{version}"] * 3
    manual("chart.md#Rollback")
    assert images() == before
    assert len(writer.stop("writes")) == len(vpsctl("tenant list"))
    assert "web1: upgraded" in manual("upgrading.md#Running guests", HOST=vpsctl("domain show web1")["node"])
    assert "NODE_LOST" not in sh("vpsctl events -o json") and "error" not in troubles().values()


def a_backup_is_restored():
    take("first")
    apply("PersistentVolumeClaim", "backups", STORAGE | {"resources": {"requests": {"storage": "1Gi"}}})
    manual("chart.md#Backup")
    before = sh("vpsctl tenant list -o name; vpsctl domain list -o name")
    manual("chart.md#Restore")
    wait("all nodes' reports", lambda: not vpsctl("cluster status")["nodes_awaited"])
    assert sh("vpsctl tenant list -o name; vpsctl domain list -o name") == before
    # Helm still owns what kubectl has scaled.
    manual("chart.md#Upgrade")


def a_node_is_verified():
    vpsctl("network create lan --subnet 10.78.0.0/24 --first 10.78.0.100")
    assert manual("verifying.md#Run the test").count("downtime") >= 2
    assert len(vpsctl("domain list")) == 2


def other_exposures_work():
    for how, address, more in (("NodePort", "10.77.0.1:30400", ""), ("hostNetwork", "10.77.0.1:7500", ",port=7500")):
        # The second one finds the first one's volume, emptied.
        sh(f"helm install other drover-*.tgz --set 'image.repository={IMAGE},members=1,tls.generate=false,expose={how},addresses={{{address}}}{more}'")
        sh("kubectl rollout status statefulset/other-drover")
        assert vpsctl(f"--context other --server {address} cluster status")["cluster_id"] == "other-drover"
        sh("helm uninstall other --wait --cascade foreground; rm -r $(kubectl get pvc -o jsonpath='{.items[0].spec.volumeName}')/controller")
        say(f"a member is reached by {how}")


def the_chart_runs_a_cluster():
    collector = Collector()
    kubernetes = start_kubernetes()
    a_cluster_with_its_own_ca_stays_secured()
    install()
    prometheus = Prometheus(Path("drover/files"))
    visitors = {address: Client(lambda _, at=address: page(at), 1) for address in create_websites()}
    a_drain_is_one_trace(kubernetes, collector)
    upgrade_and_rollback_under_load()
    for address, visitor in visitors.items():
        assert len({answer["boot_id"] for answer in visitor.stop(f"pages of {address}")}) == 1
        assert page(address, "/check")["wrong_words"] == "0"
    # For a moment Prometheus has the series of an old and a new leader: they must not add up.
    prometheus.check({"Nodes ready": 3, "Nodes lost": 0, "Domains running": 2})
    assert max(prometheus.history('max(drover_node_domains{drover_node_name="host1"})')[0]) == 2
    sh(f"curl -sS http://{HOSTS['host2']}:7491/metrics | promtool check metrics")
    a_backup_is_restored()
    other_exposures_work()
    a_node_is_verified()


if __name__ == "__main__":
    run_steps(HOSTS, [the_chart_runs_a_cluster])
