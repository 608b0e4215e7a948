"""Tests of the chart `drover` with the real Helm engine.

Lint and Render look at the objects, Schema at what is refused, and Start runs three controllers
from the image, as the rendered pod has them, until each says that it is ready: a flag that
drover-controller does not know, or a wrong address, cannot hide.
"""

import base64
import itertools
import json
import os
import pathlib
import re
import ssl
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import grpc
import helm
import kubernetes_validate
import secrets_job
import yaml
from cloudcoil.models.cert_manager.v1 import Certificate, Issuer
from cloudcoil.models.prometheus_operator.v1 import PrometheusRule, ServiceMonitor
from pod import STOP_SECONDS_MAX, Pod, address, make_network

CHART = pathlib.Path(__file__).resolve().parent.parent / "drover"
VPSCTL = pathlib.Path(os.environ["CARGO_TARGET_DIR"]) / "debug" / "vpsctl"
NAMESPACE = "hosting"
START_SECONDS_MAX = 120


def render(values=None, name="drover"):
    """The chart's objects by (kind, name); the notes under ("Notes", "")."""
    release = json.loads(helm.run("install", name, CHART, "-n", NAMESPACE, "--dry-run=client", "-o", "json", values=values))
    hooks = "\n---\n".join(hook["manifest"] for hook in release.get("hooks", []))
    return parse(release["manifest"]) | parse(hooks) | {("Notes", ""): release["info"]["notes"]}


def parse(manifest):
    return {(it["kind"], it["metadata"]["name"]): it for it in yaml.load_all(manifest, yaml.CSafeLoader) if it}


def lint(values=None):
    return helm.run("lint", CHART, "--strict", "-n", NAMESPACE, "--kube-version=v1.32.0", values=values)


def run_job(objects, secrets):
    """The Secrets by name, after the job has run in a namespace that has these."""
    for name in (name for kind, name in objects if kind == "Role"):
        done = secrets_job.run(objects["Job", name], objects["Role", name], secrets)
        assert done.returncode == 0, done.stderr
    return secrets


def write_secret(secret, folder):
    """A new Secret's entries as files, as a pod sees them."""
    folder.mkdir()
    for entry, value in secret["stringData"].items():
        (folder / entry).write_text(value)
    return folder


def controller(objects, name="drover"):
    return objects["StatefulSet", name]["spec"]["template"]["spec"]["containers"][0]


def secrets_of(objects):
    """The names of the Secrets that the controllers mount, by volume."""
    volumes = objects["StatefulSet", "drover"]["spec"]["template"]["spec"].get("volumes", [])
    return {volume["name"]: volume["secret"]["secretName"] for volume in volumes}


class Lint(unittest.TestCase):
    def test_strict_lint_is_clean(self):
        self.assertIn("1 chart(s) linted, 0 chart(s) failed", lint())

    def test_versions_match_the_workspace(self):
        manifest = (CHART.parent.parent / "Cargo.toml").read_text()
        version = re.search(r'^version = "([^"]+)"', manifest, re.M).group(1)
        self.assertEqual(yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"], version)


class Render(unittest.TestCase):
    def test_the_hetzner_api_is_off_by_default(self):
        variable = {"name": "DROVER_HETZNER_API", "value": "true"}
        self.assertNotIn(variable, controller(render())["env"])
        self.assertIn(variable, controller(render({"web": {"hetznerApi": True}}))["env"])

    def test_defaults(self):
        objects = render()
        self.assertEqual(
            sorted(objects),
            [
                ("Job", "drover-secrets"),
                ("Notes", ""),
                ("PodDisruptionBudget", "drover"),
                ("Role", "drover-secrets"),
                ("RoleBinding", "drover-secrets"),
                ("Service", "drover"),
                ("Service", "drover-members"),
                ("Service", "drover-web"),
                ("ServiceAccount", "drover-secrets"),
                ("StatefulSet", "drover"),
            ],
        )
        spec = objects["StatefulSet", "drover"]["spec"]
        self.assertEqual(spec["replicas"], 3)
        self.assertEqual(spec["podManagementPolicy"], "Parallel")
        self.assertEqual(spec["serviceName"], "drover-members")
        self.assertEqual(spec["ordinals"], {"start": 1})
        claim = spec["volumeClaimTemplates"][0]
        self.assertEqual(claim["spec"]["resources"]["requests"]["storage"], "4Gi")
        self.assertNotIn("storageClassName", claim["spec"])
        self.assertEqual(objects["PodDisruptionBudget", "drover"]["spec"]["maxUnavailable"], 1)

    def test_selectors_find_the_pods(self):
        objects = render({"podLabels": {"team": "infra"}})
        stateful_set = objects["StatefulSet", "drover"]["spec"]
        labels = stateful_set["template"]["metadata"]["labels"]
        self.assertEqual(labels["team"], "infra")
        selectors = [
            stateful_set["selector"]["matchLabels"],
            objects["PodDisruptionBudget", "drover"]["spec"]["selector"]["matchLabels"],
            objects["Service", "drover"]["spec"]["selector"],
            objects["Service", "drover-members"]["spec"]["selector"],
        ]
        for selector in selectors:
            self.assertLessEqual(selector.items(), labels.items())
        ports = {p["name"] for p in controller(objects)["ports"]}
        for service in ("drover", "drover-members", "drover-web"):
            targets = {p["targetPort"] for p in objects["Service", service]["spec"]["ports"]}
            self.assertLessEqual(targets, ports)

    def test_members_find_each_other_before_they_are_ready(self):
        headless = render()["Service", "drover-members"]["spec"]
        self.assertEqual(headless["clusterIP"], "None")
        self.assertIs(headless["publishNotReadyAddresses"], True)

    def test_every_member_is_named_by_its_pod(self):
        args = controller(render())["args"]
        members = [a for a in args if a.startswith("--member=")]
        self.assertEqual(
            members,
            [f"--member={n}=drover-{n}.drover-members.{NAMESPACE}.svc:7400" for n in (1, 2, 3)],
        )

    def test_the_pod_is_locked_down(self):
        objects = render()
        pod = objects["StatefulSet", "drover"]["spec"]["template"]["spec"]
        self.assertIs(pod["securityContext"]["runAsNonRoot"], True)
        self.assertIs(pod["automountServiceAccountToken"], False)
        own = controller(objects)["securityContext"]
        self.assertIs(own["readOnlyRootFilesystem"], True)
        self.assertIs(own["allowPrivilegeEscalation"], False)
        self.assertEqual(own["capabilities"], {"drop": ["ALL"]})
        data = [a for a in controller(objects)["args"] if a.startswith("--data-dir=")]
        mount = controller(objects)["volumeMounts"][0]["mountPath"]
        self.assertTrue(data[0].startswith(f"--data-dir={mount}/"), "the only writable place")

    def test_probes(self):
        # Kubernetes speaks no TLS to a port that does.
        for generate, port in ((True, 7480), (False, 7500)):
            container = controller(render({"port": 7500, "tls": {"generate": generate}}))
            services = {}
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                self.assertEqual(container[probe]["grpc"]["port"], port)
                services[probe] = container[probe]["grpc"].get("service", "")
            expected = {"startupProbe": "live", "livenessProbe": "live", "readinessProbe": ""}
            self.assertEqual(services, expected)

    def test_varied_values(self):
        objects = render(
            {
                "members": 5,
                "clusterId": "prod",
                "addresses": [f"ctl{n}.example.net:7400" for n in range(1, 6)],
                "otlpEndpoint": "http://collector.monitoring:4317",
                "nodeLease": "30s",
                "historyMax": 5_000_000,
                "persistence": {"size": "10Gi", "storageClassName": "fast"},
                "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
                "podDisruptionBudget": {"enabled": False},
                "antiAffinity": "hard",
                "image": {"repository": "registry.example.net/drover-controller", "tag": "1.2.3"},
                "tolerations": [{"key": "infra", "operator": "Exists"}],
                "nodeSelector": {"disk": "ssd"},
                "podAnnotations": {"c": "d"},
                "imagePullSecrets": [{"name": "pull"}],
                "priorityClassName": "system-cluster-critical",
            },
            name="prod",
        )
        name = "prod-drover"
        self.assertNotIn(("PodDisruptionBudget", name), objects)
        container = controller(objects, name)
        self.assertEqual(container["image"], "registry.example.net/drover-controller:1.2.3")
        for arg in (
            "--cluster-id=prod",
            "--member=5=ctl5.example.net:7400",
            "--otlp-endpoint=http://collector.monitoring:4317",
            "--node-lease=30s",
        ):
            self.assertIn(arg, container["args"])
        self.assertIn({"name": "DROVER_HISTORY_MAX", "value": "5000000"}, container["env"])
        pod = objects["StatefulSet", name]["spec"]["template"]["spec"]
        affinity = pod["affinity"]["podAntiAffinity"]
        self.assertIn("requiredDuringSchedulingIgnoredDuringExecution", affinity)
        self.assertEqual(pod["tolerations"], [{"key": "infra", "operator": "Exists"}])
        self.assertEqual(pod["nodeSelector"], {"disk": "ssd"})
        self.assertEqual(pod["priorityClassName"], "system-cluster-critical")
        claim = objects["StatefulSet", name]["spec"]["volumeClaimTemplates"][0]["spec"]
        self.assertEqual(claim["storageClassName"], "fast")
        service = objects["Service", name]
        self.assertEqual(service["spec"]["type"], "LoadBalancer")
        self.assertEqual(service["metadata"]["annotations"], {"a": "b"})
        self.assertIn("vpsctl join-command", objects["Notes", ""])

    def test_notes_say_how_to_go_on(self):
        notes = render()["Notes", ""]
        self.assertIn(f"kubectl -n {NAMESPACE} port-forward service/drover 7400", notes)
        self.assertIn("cluster status", notes)
        self.assertIn('set "addresses"', notes)
        self.assertNotIn("{{", notes)

    def test_notes_say_how_to_add_a_missing_admin_token(self):
        notes = render({"tls": {"secretName": "my-ca"}})["Notes", ""]
        self.assertIn("create secret generic drover-admin-token --from-file=token=", notes)
        values = yaml.safe_load(re.search(r"adminToken: .*", notes)[0])
        objects = render({"tls": {"secretName": "my-ca"}} | values)
        self.assertEqual(secrets_of(objects)["admin-token"], "drover-admin-token")
        self.assertNotIn("WARNING", objects["Notes", ""])

    def test_services_have_their_own_annotations(self):
        objects = render({"service": {"annotations": {"a": "1"}, "headlessAnnotations": {"b": "2"}}, "web": {"serviceAnnotations": {"c": "3"}}})
        found = [objects["Service", name]["metadata"]["annotations"] for name in ("drover", "drover-members", "drover-web")]
        self.assertEqual(found, [{"a": "1"}, {"b": "2"}, {"c": "3"}])

    def test_spreading_selects_the_controllers_by_default(self):
        own = ZONES | {"topologyKey": "rack", "labelSelector": {"matchLabels": {"team": "infra"}}}
        spec = render({"topologySpreadConstraints": [ZONES, own]})["StatefulSet", "drover"]["spec"]
        self.assertEqual(spec["template"]["spec"]["topologySpreadConstraints"], [ZONES | {"labelSelector": spec["selector"]}, own])

    def test_extra_variables_follow_those_of_the_chart(self):
        self.assertEqual(controller(render({"extraEnv": VARIABLES}))["env"], controller(render())["env"] + VARIABLES)

    def test_the_ingress_sends_each_host_to_the_web_port(self):
        objects = render({"web": {"ingress": INGRESS}})
        ingress = objects["Ingress", "drover-web"]
        self.assertEqual(ingress["metadata"]["annotations"], INGRESS["annotations"])
        self.assertEqual(ingress["spec"]["ingressClassName"], "public")
        self.assertEqual(ingress["spec"]["tls"], [{"hosts": HOSTS, "secretName": "panel"}])
        backend = {"service": {"name": "drover-web", "port": {"name": objects["Service", "drover-web"]["spec"]["ports"][0]["name"]}}}
        paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
        self.assertEqual(ingress["spec"]["rules"], [{"host": host, "http": {"paths": paths}} for host in HOSTS])
        self.assertIn("drover-web serves HTTPS", objects["Notes", ""])

    def test_the_gateway_verifies_the_certificate_that_the_web_port_has(self):
        objects = render({"web": {"port": 8443, "route": ROUTE | {"caConfigMap": "ca"}}})
        route = objects["HTTPRoute", "drover-web"]["spec"]
        self.assertEqual((route["parentRefs"], route["hostnames"]), (ROUTE["parentRefs"], HOSTS))
        self.assertEqual(route["rules"][0]["backendRefs"], [{"name": "drover-web", "port": 8443}])
        validation = objects["BackendTLSPolicy", "drover-web"]["spec"]["validation"]
        (names,) = [it["value"] for it in controller(objects)["env"] if it["name"] == "DROVER_WEB_NAMES"]
        self.assertIn(validation["hostname"], names.split(","))
        self.assertEqual(validation["caCertificateRefs"], [{"group": "", "kind": "ConfigMap", "name": "ca"}])
        public = render({"web": {"secretName": "public", "route": ROUTE}})["BackendTLSPolicy", "drover-web"]
        self.assertEqual(public["spec"]["validation"], {"hostname": HOSTS[0], "wellKnownCACertificates": "System"})
        self.assertNotIn(("BackendTLSPolicy", "drover-web"), render(OPEN | {"web": {"route": ROUTE}}))


class Schema(unittest.TestCase):
    """Wrong values are refused by name, before anything is rendered."""

    def refused(self, values, word):
        with self.assertRaises(helm.HelmError) as raised:
            render(values)
        self.assertIn(word, str(raised.exception))

    def test_defaults_pass(self):
        render()

    def test_refusals(self):
        cases = [
            ({"replicas": 3}, "replicas"),
            ({"expose": "NodePort"}, "addresses"),
            ({"expose": "externalIP", "members": 1, "addresses": ["ctl1:7400"]}, "needs IP addresses"),
            (OUTSIDE | {"expose": "hostNetwork"}, "the port must equal"),
            ({"tls": {"certManager": True, "secretName": "mine"}}, "not both"),
            ({"port": 7443}, "web.port"),
            ({"web": {"enabled": False, "hetznerApi": True}}, "needs web.enabled"),
            ({"members": 2}, "members"),
            ({"members": "3"}, "members"),
            ({"port": 80}, "port"),
            ({"clusterId": "a/b"}, "clusterId"),
            ({"addresses": ["ctl1"]}, "addresses"),
            ({"nodeLease": "15"}, "nodeLease"),
            ({"historyMax": 0}, "historyMax"),
            ({"otlpEndpoint": "collector:4317"}, "otlpEndpoint"),
            ({"otlpEndpoint": "ftp://collector:4317"}, "otlpEndpoint"),
            ({"log": {"format": "xml"}}, "log"),
            ({"persistence": {"size": "4"}}, "size"),
            ({"persistence": {"sise": "4Gi"}}, "sise"),
            ({"service": {"type": "ExternalName"}}, "service"),
            ({"antiAffinity": "very"}, "antiAffinity"),
            ({"image": {"pullPolicy": "Sometimes"}}, "pullPolicy"),
            ({"resources": {"requests": {"memory": "much"}}}, "memory"),
            ({"terminationGracePeriodSeconds": 0}, "terminationGracePeriodSeconds"),
            ({"expose": "NodePort", "addresses": ["a:30401", "b:30402", "c:30401"]}, "a:30401 and c:30401 have the same port"),
            ({"web": {"enabled": False, "ingress": INGRESS}}, "web.ingress: needs web.enabled"),
            ({"web": {"enabled": False, "route": ROUTE}}, "web.route: needs web.enabled"),
            ({"web": {"ingress": {"enabled": True}}}, "web.ingress.hosts: is empty"),
            ({"web": {"ingress": INGRESS | {"hosts": ["https://panel.example.com"]}}}, "does not match pattern"),
            ({"web": {"route": ROUTE | {"hosts": []}}}, "web.route.hosts: is empty"),
            ({"web": {"route": ROUTE | {"parentRefs": []}}}, "web.route.parentRefs: is empty"),
            ({"web": {"route": ROUTE}}, "web.route.caConfigMap: the Gateway must trust"),
            ({"web": {"secretName": "public", "route": ROUTE | {"hosts": HOSTS[::-1]}}}, "without a wildcard"),
            ({"topologySpreadConstraints": [{"topologyKey": "zone"}]}, "maxSkew"),
            ({"extraEnv": [{"name": "A"}]}, "valueFrom"),
            ({"extraEnv": [{"name": "A", "value": 1}]}, "string"),
            ({"extraEnv": VARIABLES * 2}, "OTEL_SERVICE_NAME is listed twice"),
            ({"extraEnv": VARIABLES, "otlpEndpoint": "http://collector:4317"}, "otlpEndpoint overrides"),
            ({"allowChanges": ["everything"]}, "adminToken"),
        ]
        for values, word in cases:
            with self.subTest(values=values):
                self.refused(values, word)

    def test_no_two_listeners_share_a_port(self):
        for pair in itertools.combinations(("port", "healthPort", "metrics.port", "web.port"), 2):
            values = {}
            for name in pair:
                values |= {name.split(".")[0]: {"port": 9000}} if "." in name else {name: 9000}
            with self.subTest(pair=pair):
                self.refused(values, f"{pair[1]}: 9000 is already used as {pair[0]};")
        # A disabled listener leaves its port free.
        render({"web": {"port": 7490}, "metrics": {"enabled": False}})
        render(OPEN | {"port": 7480})

    def test_extra_variables_cannot_replace_a_setting_of_the_chart(self):
        container = controller(render({"join": True, "web": {"hetznerApi": True}}))
        flags = [argument.split("=")[0].removeprefix("--").replace("member", "members") for argument in container["args"]]
        names = {it["name"] for it in container["env"]} | {f"DROVER_{flag.upper().replace('-', '_')}" for flag in flags}
        for name in sorted(names | {"DROVER_ADVERTISE", "DROVER_WEB_TLS_DIR"}):
            with self.subTest(name=name):
                self.refused({"extraEnv": [{"name": name, "value": "1"}]}, f"{name} is managed by the chart")

    def test_addresses_are_one_for_each_member(self):
        self.refused({"addresses": ["ctl1:7400", "ctl2:7400"]}, "addresses: 2 given")


OUTSIDE = {"addresses": [f"192.0.2.{n}:{30400 + n}" for n in (1, 2, 3)]}
OPEN = {"tls": {"generate": False}}
OWN_CA = {"tls": {"secretName": "my-ca"}, "adminToken": {"secretName": "my-admin"}}
HOSTS = ["panel.example.com", "*.example.net"]
INGRESS = {"enabled": True, "className": "public", "hosts": HOSTS, "secretName": "panel", "annotations": {"a": "b"}}
ROUTE = {"enabled": True, "parentRefs": [{"name": "public", "namespace": "gateways"}], "hosts": HOSTS}
ZONES = {"topologyKey": "topology.kubernetes.io/zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
VARIABLES = [
    {"name": "OTEL_SERVICE_NAME", "value": "hosting"},
    {"name": "OTEL_EXPORTER_OTLP_ENDPOINT", "value": "http://collector:4318"},
    {"name": "OTEL_EXPORTER_OTLP_HEADERS", "valueFrom": {"secretKeyRef": {"name": "collector", "key": "headers"}}},
]
EVERYTHING = {
    "topologySpreadConstraints": [ZONES],
    "extraEnv": VARIABLES,
    "backup": {"claimName": "backups", "restore": "cluster.bak"},
    "web": {"secretName": "public", "ingress": INGRESS, "serviceAnnotations": {"a": "b"}},
    "metrics": {"serviceMonitor": True, "prometheusRule": True, "dashboard": True, "labels": {"release": "watch"}},
}
CUSTOM_RESOURCES = {model.__name__: model for model in (Certificate, Issuer, PrometheusRule, ServiceMonitor)}


class Matrix(unittest.TestCase):
    def test_each_manifest_fits_the_schemas_of_the_oldest_and_the_newest_kubernetes(self):
        exposures = [{}, {"expose": "hostNetwork", "members": 1, "addresses": ["ctl1:7400"]}]
        exposures += [OUTSIDE | {"expose": how} for how in ("LoadBalancer", "NodePort", "externalIP")]
        authorities = [{}, {"generate": False}, {"certManager": True}, {"secretName": "mine"}]
        # The last is what an upgrade with --reuse-values has.
        extras = [{}, EVERYTHING, {"web": None, "metrics": None, "backup": None}]
        seen = []
        matrix = [exposure | {"tls": tls} | extra for exposure, tls, extra in itertools.product(exposures, authorities, extras)]
        with ThreadPoolExecutor(2) as pool:
            runs = [(values, pool.submit(lint, values), pool.submit(render, values)) for values in matrix]
        for values, linted, rendered in runs:
            with self.subTest(values=values):
                linted.result()
                for (kind, _), manifest in rendered.result().items():
                    if kind == "Notes" or manifest in seen:
                        continue
                    seen.append(manifest)
                    if kind in CUSTOM_RESOURCES:
                        CUSTOM_RESOURCES[kind].model_validate(manifest, extra="forbid", by_name=False, by_alias=True)
                    else:
                        for version in ("1.28", "1.37"):
                            kubernetes_validate.validate(manifest, version, strict=True)
        self.assertLessEqual({"CronJob", "ConfigMap", "Ingress", "StatefulSet", *CUSTOM_RESOURCES}, {manifest["kind"] for manifest in seen})

    def test_each_member_has_a_service_at_its_address(self):
        def second(how):
            return render(OUTSIDE | {"expose": how, "exposeAnnotations": {"ip": "MEMBER_HOST"}})["Service", "drover-2"]

        self.assertEqual(second("LoadBalancer")["spec"]["loadBalancerIP"], "192.0.2.2")
        self.assertEqual(second("LoadBalancer")["metadata"]["annotations"], {"ip": "192.0.2.2"})
        self.assertEqual(second("NodePort")["spec"]["ports"][0]["nodePort"], 30402)
        self.assertEqual(second("externalIP")["spec"]["selector"], {"statefulset.kubernetes.io/pod-name": "drover-2"})


def secret(name, *roots, annotations=None):
    bundle = "".join(f"-----BEGIN CERTIFICATE-----\n{root}\n-----END CERTIFICATE-----\n" for root in roots)
    metadata = {"name": name, "annotations": annotations or {}}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"ca.crt": base64.b64encode(bundle.encode()).decode()}}


class Secrets(unittest.TestCase):
    """Argo CD renders the chart as an installation at each sync, and runs its hooks."""

    def test_every_rendering_is_the_same(self):
        self.assertEqual(render(), render())

    def test_the_job_keeps_existing_secrets_and_protects_them_from_pruning(self):
        secrets = run_job(render(), {"drover-authority": {"stringData": {"ca.crt": "earlier"}}})
        token = secrets["drover-admin"]["stringData"]
        run_job(render(), secrets)
        self.assertEqual([it["stringData"] for it in secrets.values()], [{"ca.crt": "earlier"}, token])
        for it in secrets.values():
            self.assertIn("Prune=false", it["metadata"]["annotations"]["argocd.argoproj.io/sync-options"])

    def test_the_job_creates_only_what_the_values_leave_to_it(self):
        self.assertEqual(list(run_job(render({"tls": {"certManager": True}}), {})), ["drover-admin"])
        self.assertEqual(list(run_job(render({"adminToken": {"secretName": "mine"}}), {})), ["drover-authority"])
        for values in (OPEN, OWN_CA):
            self.assertNotIn(("Job", "drover-secrets"), render(values))

    def test_a_refusal_fails_the_job(self):
        done = secrets_job.run(render()["Job", "drover-secrets"], {"rules": []}, {})
        self.assertEqual(done.returncode, 1)
        self.assertIn("403 Forbidden", done.stderr)


class Upgrade(unittest.TestCase):
    """Helm upgrades a release whose objects are in a simulated Kubernetes."""

    TEMPLATE = ("template", "drover", CHART, "-n", NAMESPACE, "--is-upgrade")
    MY_CA = secret("my-ca", "AAAA")

    def installed(self, values, *secrets):
        objects = render(values)
        return [it for (kind, _), it in objects.items() if kind != "Notes"] + [*run_job(objects, {}).values(), *secrets]

    def upgrade(self, objects, values):
        """Without objects, Helm has no access to Kubernetes."""
        if objects is None:
            return parse(helm.run(*self.TEMPLATE, values=values))
        with helm.kubernetes(objects, NAMESPACE) as config:
            return parse(helm.run(*self.TEMPLATE, "--dry-run=server", "--disable-openapi-validation", values=values, kubeconfig=config))

    def refused(self, objects, values, message):
        with self.assertRaisesRegex(helm.HelmError, message):
            self.upgrade(objects, values)

    def test_an_own_ca_and_token_cannot_be_left_out(self):
        release = self.installed(OWN_CA, self.MY_CA)
        self.assertEqual(secrets_of(self.upgrade(release, OWN_CA)), {"tls": "my-ca", "admin-token": "my-admin"})
        for values in ({}, OPEN):
            self.refused(release, values, "tls: TLS and authentication would be removed. Set tls.secretName=my-ca")
        self.refused(release, {"tls": OWN_CA["tls"]}, "adminToken: .* Set adminToken.secretName=my-admin")
        self.refused(release, {"allowChanges": ["tls"]}, "adminToken: ")
        self.assertEqual(secrets_of(self.upgrade(release, {"allowChanges": ["tls", "adminToken"]})), {})

    def test_a_generated_ca_and_token_are_kept(self):
        release = self.installed({})
        upgraded = self.upgrade(release, {})
        generated = [it for it in release if it["kind"] == "Secret"]
        self.assertEqual(secrets_of(upgraded), {"tls": "drover-authority", "admin-token": "drover-admin"})
        self.assertFalse([kind for kind, _ in upgraded if kind in ("Secret", "Job")])
        self.refused(release, OPEN, "TLS and authentication would be removed. Set tls.generate=true")
        self.refused([it for it in release if it not in generated], {}, "Restore the missing Secret drover-authority")

    def test_secrets_that_an_earlier_chart_has_rendered_stay_in_the_release(self):
        release = self.installed({})
        for it in (it for it in release if it["kind"] == "Secret"):
            it["metadata"]["labels"] = {"helm.sh/chart": "drover-0.5.0", "app.kubernetes.io/instance": "drover"}
            it["data"] = {"key": "AAAA"}
        upgraded = self.upgrade(release, {})
        self.assertEqual([it["data"] for (kind, _), it in upgraded.items() if kind == "Secret"], [{"key": "AAAA"}] * 2)
        self.assertNotIn(("Job", "drover-secrets"), upgraded)

    def test_an_own_token_is_replaced_only_by_a_named_one(self):
        release = self.installed({"adminToken": {"secretName": "my-admin"}})
        self.refused(release, {}, "Set adminToken.secretName=my-admin")
        self.assertEqual(secrets_of(self.upgrade(release, {"adminToken": {"secretName": "new"}}))["admin-token"], "new")

    def test_another_ca_needs_the_trusted_root(self):
        release = self.installed(OWN_CA, self.MY_CA, secret("drover-authority", "BBBB"), secret("both", "BBBB", "AAAA"))
        for tls in ({}, {"secretName": "drover-authority"}, {"secretName": "missing"}):
            self.refused(release, OWN_CA | {"tls": tls}, "the CA would change from the Secret my-ca")
        self.refused(self.installed(OWN_CA, self.MY_CA), OWN_CA | {"tls": {"certManager": True}}, "the CA would change")
        self.assertEqual(secrets_of(self.upgrade(release, OWN_CA | {"tls": {"secretName": "both"}}))["tls"], "both")

    def test_cert_manager_cannot_be_left_out(self):
        values = {"tls": {"certManager": True}}
        annotations = {"cert-manager.io/certificate-name": "drover-authority", "cert-manager.io/issuer-name": "drover-root"}
        release = self.installed(values, secret("drover-authority", "AAAA", annotations=annotations))
        self.assertIn(("Certificate", "drover-authority"), self.upgrade(release, values))
        self.refused(release, {}, "stop renewing the CA. Set tls.certManager=true")

    def test_other_settings_cannot_be_left_out(self):
        cases = [
            ({"clusterId": "main"}, {}, "clusterId: would change from main to drover. Set clusterId=main"),
            (OUTSIDE, {}, "addresses: would change from 192.0.2.1:30401,"),
            ({"members": 5}, {}, "addresses: .* Set addresses, members and port"),
            ({"join": True}, {}, "join: .* Set join=true"),
            ({"expose": "LoadBalancer"}, OUTSIDE, "expose: .* Set expose=LoadBalancer"),
            ({"expose": "hostNetwork"}, {"members": 1, "addresses": ["ctl1:7400"]}, "expose: .* Set expose=hostNetwork"),
            ({"web": {"secretName": "public"}}, {}, "web.secretName: .* Set web.secretName=public"),
            ({"fullnameOverride": "vps"}, {}, "fullnameOverride: the StatefulSet vps would be replaced by drover"),
        ]
        for forgotten, kept, message in cases:
            with self.subTest(forgotten=forgotten):
                release = self.installed(forgotten | kept)
                self.upgrade(release, forgotten | kept)
                self.refused(release, kept, message)

    def test_a_release_without_tls_stays_open_or_gets_a_ca(self):
        release = self.installed(OPEN)
        for values in (OPEN, {}):
            self.assertEqual(secrets_of(self.upgrade(release, values)), {})
        self.assertEqual(secrets_of(self.upgrade(release, OWN_CA))["tls"], "my-ca")

    def test_values_that_older_releases_lack_may_be_absent(self):
        """--reuse-values replaces the chart's defaults with the old chart's. A null removes a default likewise."""
        since_0_4 = {
            "allowChanges": None,
            "extraEnv": None,
            "topologySpreadConstraints": None,
            "service": {"headlessAnnotations": None},
            "web": dict.fromkeys(("serviceAnnotations", "ingress", "route")),
        }
        absent = ("join", "expose", "exposeAnnotations", "tls", "adminToken", "healthPort", "web", "metrics", "backup", "historyMax")
        since_0_1 = since_0_4 | dict.fromkeys(absent)
        self.assertIn("tls", secrets_of(self.upgrade(self.installed({}), since_0_4)))
        release = self.installed(OPEN)
        self.assertEqual(secrets_of(self.upgrade(release, since_0_1)), {})
        self.refused(release, since_0_1 | OWN_CA, "healthPort: is not set")

    def test_without_access_to_kubernetes_tls_must_be_explicit(self):
        self.refused(None, {}, "would render it without TLS. Set tls.secretName")
        self.assertEqual(secrets_of(self.upgrade(None, OPEN)), {})
        self.assertEqual(secrets_of(self.upgrade(None, OWN_CA))["tls"], "my-ca")


class Alerts(unittest.TestCase):
    # Series as a healthy cluster has them, and the one that each alert is about, in promtool's notation.
    CALLS = 'rpc_server_call_duration_seconds_count{rpc_method="drover.v1.S/M",rpc_response_status_code="%s"}'
    WELL = {
        CALLS % "OK": "0+10",
        'drover_raft_commit_duration_seconds_bucket{le="1"}': "0+10",
        'drover_raft_commit_duration_seconds_bucket{le="+Inf"}': "0+10",
        "drover_node_domains": "1",
        "drover_cluster_backup_age_seconds": "90000",
        'drover_node_memory_limit_bytes{drover_node_name="a"}': "10",
        'drover_node_memory_limit_bytes{drover_node_name="b"}': "8",
    }
    CASES = {
        "DroverNoLeader": ("drover_raft_leader", "1", "0"),
        "DroverControllerDown": ("drover_raft_member_reachable", "1", "0"),
        "DroverControllerBehind": ("drover_raft_ready", "1", "0"),
        "DroverControllerDiskLow": ("drover_store_disk_free_bytes", "3e9", "1e9"),
        "DroverCommitsSlow": ('drover_raft_commit_duration_seconds_bucket{le="0.1"}', "0+10", "0+1"),
        "DroverApiErrors": (CALLS % "UNAVAILABLE", "3", "0+1"),
        "DroverHistoryFilling": ("drover_cluster_history_utilization_ratio", "0.7", "0.9"),
        "DroverWebhookFailing": ("drover_cluster_failing_webhooks", "0", "1"),
        "DroverAuthorityExpires": ("drover_authority_certificate_validity_seconds", "1e7", "1e6"),
        "DroverNodeCertificateExpires": ("drover_node_certificate_validity_seconds", "3e5", "1e5"),
        "DroverRootExpires": ("drover_root_certificate_validity_seconds", "1e7", "1e6"),
        "DroverWebCertificateExpires": ("drover_web_certificate_validity_seconds", "1e7", "1e6"),
        "DroverTokenExpires": ("drover_tokens_expiring", "0", "1"),
        "DroverNodeImpaired": ("drover_node_impaired", "0", "1"),
        "DroverNodeLost": ('drover_node_status{drover_node_state="lost"}', "0", "1"),
        "DroverDomainsFailed": ('drover_cluster_domains{drover_domain_state="failed"}', "0", "1"),
        "DroverMigrationsFail": (
            'drover_operation_duration_seconds_count{drover_operation_kind="migrate_domain",drover_operation_state="failed"}', "5", "0+1"
        ),
        "DroverNoRoomToDrain": ("drover_node_memory_reserved_bytes", "8", "9"),
        "DroverCpuContention": ("drover_node_cpu_wait_ratio", "0.05", "0.2"),
        "DroverMemoryPressure": ('drover_node_pressure_ratio{drover_pressure_resource="memory"}', "0.05", "0.2"),
        "DroverIoPressure": ('drover_node_pressure_ratio{drover_pressure_resource="io"}', "0.3", "0.6"),
        "DroverUplinkSaturated": ("drover_node_uplink_utilization_ratio", "0.8", "0.95"),
        "DroverFailoverHookFailing": ("drover_network_failover_hook_failing", "0", "1"),
        "DroverPoolFilling": ("drover_pool_utilization_ratio", "0.7", "0.9"),
        "DroverPoolDegraded": ("drover_pool_degraded", "0", "1"),
        "DroverPoolFailed": ("drover_pool_failed", "0", "1"),
        "DroverFailoverHeld": ("drover_cluster_failover_held", "0", "1"),
        "DroverFailoverStuck": ("drover_cluster_failover_waiting_domains", "0", "1"),
        "DroverNoRoomForFailover": ("drover_cluster_failover_unplaceable_domains", "0", "1"),
        "DroverReplicasLate": ("drover_cluster_late_replicas", "0", "1"),
        "DroverBackupsOverdue": ("drover_cluster_overdue_backups", "0", "1"),
        "DroverBackupDamaged": ("drover_cluster_damaged_backups", "0", "1"),
        "DroverBackupTargetFailing": ("drover_backup_target_failing", "0", "1"),
    }

    def test_each_fires_alone_at_its_fault_and_has_a_runbook(self):
        rules = render(EVERYTHING)["PrometheusRule", "drover"]["spec"]
        names = [rule["alert"] for rule in rules["groups"][0]["rules"]]
        self.assertEqual(names, re.findall(r"^## (.*)", (CHART.parents[1] / "docs/alerts.md").read_text(), re.M))
        tests = []
        for name in names:
            series = self.WELL | {of: bad if alert == name else good for alert, (of, good, bad) in self.CASES.items()}
            firing = {"expr": 'count by (alertname, namespace) (ALERTS{alertstate="firing"})', "eval_time": "70m"}
            tests.append({
                "interval": "1m",
                "input_series": [{"series": of, "values": f"{value}x70"} for of, value in series.items()],
                "promql_expr_test": [firing | {"exp_samples": [{"labels": f'{{alertname="{name}",namespace="{NAMESPACE}"}}', "value": 1}]}],
            })
        with tempfile.TemporaryDirectory() as folder:
            pathlib.Path(folder, "rules").write_text(json.dumps(rules))
            pathlib.Path(folder, "tests").write_text(json.dumps({"rule_files": ["rules"], "tests": tests}))
            subprocess.run(["promtool", "test", "rules", "tests"], cwd=folder, check=True)


def health(pod, probe):
    """What grpc.health.v1.Health/Check answers: "SERVING", "NOT_SERVING", or the failure."""
    port, service = pod.container[probe]["grpc"]["port"], pod.container[probe]["grpc"].get("service", "")
    request = b"\x0a" + bytes([len(service)]) + service.encode() if service else b""
    with grpc.insecure_channel(f"{address(pod.number)}:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        check = channel.unary_unary("/grpc.health.v1.Health/Check")
        try:
            # HealthCheckResponse { status = 1 }, an enum.
            answer = check(request, timeout=2)
        except grpc.RpcError as error:
            return error.code().name
    return {b"\x08\x01": "SERVING", b"\x08\x02": "NOT_SERVING"}.get(answer, repr(answer))


class Start(unittest.TestCase):
    """Three controllers from the rendered StatefulSet become ready, one alone does not."""

    @classmethod
    def setUpClass(cls):
        make_network()

    def setUp(self):
        self.objects = render()
        self.stateful_set = self.objects["StatefulSet", "drover"]
        directory = tempfile.TemporaryDirectory(prefix="drover-chart-")
        self.addCleanup(directory.cleanup)
        self.directory = pathlib.Path(directory.name)
        self.secrets = {name: write_secret(it, self.directory / f"job-{name}") for name, it in run_job(self.objects, {}).items()}

    def start(self, number):
        volume = self.directory / f"pod-{number}"
        volume.mkdir(exist_ok=True)
        pod = Pod(self.stateful_set, number, volume, self.secrets)
        self.addCleanup(pod.stop)
        return pod

    def wait_for(self, pod, probe, status):
        deadline = time.monotonic() + START_SECONDS_MAX
        said = None
        while time.monotonic() < deadline:
            if pod.process.poll() is not None:
                self.fail(f"member {pod.number} ended with {pod.process.returncode}: {pod.last_words()}")
            said = health(pod, probe)
            if said == status:
                return
            time.sleep(0.1)
        self.fail(f"member {pod.number} says {said} to {probe}, not {status}: {pod.last_words()}")

    def test_three_become_ready_and_one_alone_is_only_alive(self):
        first = self.start(1)
        self.wait_for(first, "livenessProbe", "SERVING")
        self.assertEqual(health(first, "readinessProbe"), "NOT_SERVING", "alone it cannot know a leader")
        pods = [first, self.start(2), self.start(3)]
        for pod in pods:
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                self.wait_for(pod, probe, "SERVING")
        self.serve_only_who_is_known(self.secrets["drover-authority"], self.secrets["drover-admin"])
        trust = ssl.create_default_context(cafile=self.secrets["drover-authority"] / "ca.crt")
        trust.check_hostname, trust.verify_flags = False, ssl.VERIFY_DEFAULT
        fetch = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=trust)).open
        for pod in pods:
            self.assertIn(b'src="/app.js"', fetch(f"https://{address(pod.number)}:7443/", timeout=20).read())
            metrics = fetch(f"http://{address(pod.number)}:7490/metrics", timeout=20).read()
            self.assertIn(b"\ndrover_raft_ready ", metrics)
            subprocess.run(["promtool", "check", "metrics"], input=metrics, check=True)
        for pod in pods:
            words = pod.last_words()
            self.assertEqual(pod.stop(), 0, f"SIGTERM ends it in order: {words}")

    def test_without_an_authority_members_speak_plain(self):
        objects = render({"tls": {"generate": False}})
        self.assertFalse([name for kind, name in objects if kind == "Secret"])
        self.stateful_set, self.secrets = objects["StatefulSet", "drover"], {}
        for pod in [self.start(number) for number in (1, 2, 3)]:
            self.wait_for(pod, "readinessProbe", "SERVING")

    def test_members_take_an_authority_that_is_given(self):
        values = {"tls": {"secretName": "authority"}, "adminToken": {"secretName": "admin"}}
        self.stateful_set = render(values)["StatefulSet", "drover"]
        authority, admin = self.directory / "given", self.directory / "given-admin"
        command = [VPSCTL, "cluster", "init", authority, "--cluster-id", "drover"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        admin.mkdir()
        (admin / "token").write_text("drover_" + "5" * 40)
        self.secrets = {"authority": authority / "controller", "admin": admin}
        for pod in [self.start(number) for number in (1, 2, 3)]:
            self.wait_for(pod, "readinessProbe", "SERVING")
        self.serve_only_who_is_known(authority, admin)

    def test_members_take_the_authority_that_the_chart_asks_of_cert_manager(self):
        """OpenSSL issues the two Certificates here: no registry has cert-manager itself."""
        objects, signer = render({"tls": {"certManager": True}}), []
        for name in ("drover-root", "drover-authority"):
            spec = objects["Certificate", name]["spec"]
            folder = self.secrets[spec["secretName"]] = self.directory / name
            folder.mkdir()
            command = (
                f"openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-{spec['privateKey']['size']} "
                f"-keyout tls.key -out tls.crt -days {int(spec['duration'][:-1]) // 24} -config /dev/null "
                f"-addext basicConstraints=critical,CA:{str(spec['isCA']).upper()} "
                "-addext keyUsage=critical,digitalSignature,keyEncipherment,keyCertSign"
            )
            subprocess.run([*command.split(), "-subj", f"/CN={spec['commonName']}", *signer], cwd=folder, check=True, capture_output=True)
            (folder / "ca.crt").write_text((self.directory / "drover-root/tls.crt").read_text())
            signer = ["-CA", folder / "tls.crt", "-CAkey", folder / "tls.key"]
        self.stateful_set = objects["StatefulSet", "drover"]
        for pod in [self.start(number) for number in (1, 2, 3)]:
            self.wait_for(pod, "readinessProbe", "SERVING")
        self.serve_only_who_is_known(self.secrets["drover-root"], self.secrets["drover-admin"])

    def serve_only_who_is_known(self, authority, admin):
        environment = {"DROVER_SERVER": address(1), "HOME": str(self.directory)}
        known = {"DROVER_CA": str(authority / "ca.crt"), "DROVER_TOKEN_FILE": str(admin / "token")}
        for more, expected in [(known, 0), ({}, None)]:
            listed = subprocess.run(
                [VPSCTL, "--timeout", "20s", "node", "list"], env=environment | more, capture_output=True, text=True
            )
            if expected is None:
                self.assertNotEqual(listed.returncode, 0, listed.stdout)
            else:
                self.assertEqual(listed.returncode, expected, listed.stderr)

    def test_a_wrong_flag_would_show(self):
        args = self.stateful_set["spec"]["template"]["spec"]["containers"][0]["args"]
        args.append("--no-such-flag=1")
        pod = self.start(1)
        self.assertEqual(pod.process.wait(STOP_SECONDS_MAX), 2)
        self.assertIn("--no-such-flag", pod.last_words())


def main():
    suite = unittest.defaultTestLoader
    module = sys.modules[__name__]
    tests = suite.loadTestsFromNames(sys.argv[1:], module) if sys.argv[1:] else suite.loadTestsFromModule(module)
    result = unittest.TextTestRunner(verbosity=2).run(tests)
    failed = len(result.failures) + len(result.errors)
    verdict = "ok" if result.wasSuccessful() and result.testsRun else "FAILED"
    passed = result.testsRun - failed
    print(f"test result: {verdict}. {passed} passed; {failed} failed; 0 ignored; 0 measured; 0 filtered out")
    return 0 if verdict == "ok" else 1


if __name__ == "__main__":
    sys.exit(main())
