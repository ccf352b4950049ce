"""Checks what the Helm chart renders, and which values it refuses. Run it through tests/chart."""

import json
import pathlib
import shutil
import subprocess
import tempfile
import unittest

import yaml

CHART = "helm/heddle"
FULL = "helm/tests/values/full.yaml"
GATEWAY = {"type": "Gateway", "host": "h", "parentRefs": [{"name": "public"}]}
ISSUER = {"issuer": "https://issuer.example.org", "audience": "heddle", "grants": []}
POLICY = {"name": "old", "selector": "suite=nightly", "every": "1h", "deleteAfter": "2y"}


def template(values, *options, chart=CHART):
    command = ["helm", "template", "loom", chart, *options, "-f", "-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, check=False)


def render(values, *options, chart=CHART):
    """Returns the objects by kind and name, such as `Deployment/node`."""
    result = template(values, *options, chart=chart)
    assert result.returncode == 0, result.stderr
    objects = filter(None, yaml.load_all(result.stdout, getattr(yaml, "CSafeLoader", yaml.SafeLoader)))
    return {f"{o['kind']}/{o['metadata']['name'].removeprefix('loom-heddle').lstrip('-')}": o for o in objects}


def plain(values, *options, **keywords):
    """Renders the chart without generating keys, which is slow."""
    return render({"tls": {"mode": "certManager"}, **values}, *options, **keywords)


def notes(values):
    """Returns the text that Helm prints after an installation. `helm template` omits it, so wrap it in an object."""
    with tempfile.TemporaryDirectory() as chart:
        shutil.copytree(CHART, chart, dirs_exist_ok=True)
        text = pathlib.Path(CHART, "templates/NOTES.txt").read_text()
        wrapper = 'kind: Notes\nmetadata: {name: all}\ntext: {{ include "notes" . | toJson }}\n'
        pathlib.Path(chart, "templates/notes.yaml").write_text('{{ define "notes" }}' + text + "{{ end }}" + wrapper)
        return plain(values, chart=chart)["Notes/all"]["text"]


def pod(workload):
    return workload["spec"]["template"]["spec"]


def container(workload):
    return pod(workload)["containers"][0]


class Chart(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.full = render({}, "-f", FULL)

    def test_only_components_that_open_the_bucket_get_its_credentials(self):
        marks = ["bucket-keys", "bucket-files", "AWS_REGION", "sts.amazonaws.com", "azure.workload.identity/use"]
        for name in ["StatefulSet/store", "Deployment/node", "Job/configure", "Deployment/coordinator"]:
            is_needed = name != "Deployment/coordinator"
            for mark in marks + ["loom-heddle-object-store"]:
                self.assertEqual(mark in json.dumps(self.full[name]), is_needed, f"{name}: {mark}")
        self.assertIn("eks.amazonaws.com/role-arn", self.full["ServiceAccount/object-store"]["metadata"]["annotations"])
        self.assertNotIn("eks.amazonaws.com/role-arn", self.full["ServiceAccount/"]["metadata"]["annotations"])

    def test_nodes_get_a_block_cache(self):
        shared = {"hostPath": {"path": "/var/cache/heddle"}}
        for cache, size, source in [
            ({}, "10G", {"emptyDir": {}}),
            (None, "10G", {"emptyDir": {}}),
            ({"size": 0}, "0", {"emptyDir": {}}),
            ({"size": 5_000_000_000}, "5000000000", {"emptyDir": {}}),
            ({"size": "1Ti", "volume": shared}, "1T", shared),
        ]:
            node = plain({"node": {"cache": cache}})["Deployment/node"]
            self.assertIn({"name": "block-cache", **source}, pod(node)["volumes"])
            self.assertIn({"name": "block-cache", "mountPath": "/var/cache/heddle"}, container(node)["volumeMounts"])
            self.assertIn({"name": "HEDDLE_BLOCK_CACHE", "value": "/var/cache/heddle/blocks"}, container(node)["env"])
            self.assertIn({"name": "HEDDLE_BLOCK_CACHE_SIZE", "value": size}, container(node)["env"])
        limited = plain({"node": {"resources": {"limits": {"ephemeral-storage": "5Gi"}}}})["Deployment/node"]
        self.assertIn({"name": "HEDDLE_BLOCK_CACHE_SIZE", "value": "0"}, container(limited)["env"])

    def test_work_waits_only_for_nodes_that_scale_from_zero(self):
        for enabled, minimum, waits in [(True, 0, True), (True, 1, False), (False, 0, False)]:
            objects = plain({"node": {"autoscaling": {"enabled": enabled, "minReplicas": minimum}}})
            self.assertEqual("--wait-for-nodes=15m" in container(objects["Deployment/coordinator"])["args"], waits)
            if enabled:
                self.assertEqual(objects["HorizontalPodAutoscaler/node"]["spec"]["minReplicas"], minimum)

    def test_hook_sets_the_archive_and_applies_the_policies(self):
        arguments = pod(self.full["Job/configure"])["initContainers"][0]["args"]
        self.assertEqual(arguments[1:], ["archive", "set", "s3://recordings/a", "--quota=2T", "--rate-limit=0"])
        policies = yaml.safe_load(self.full["ConfigMap/policies"]["data"]["policies.yaml"])["policies"]
        self.assertEqual([policy["name"] for policy in policies], ["nightly", "audit", "backup"])
        backup = {"name": "backup", "backup": "s3://backups/a", "every": "1d", "verifyBackupEvery": "30d"}
        self.assertEqual(policies[2], backup)

    def test_rollback_to_a_revision_without_policies_prunes_them(self):
        for values in [{}, {"policies": []}, {"policies": None}]:
            objects = plain(values)
            self.assertEqual(yaml.safe_load(objects["ConfigMap/policies"]["data"]["policies.yaml"]), {"policies": []})
            self.assertIn("--prune", container(objects["Job/configure"])["args"])
            self.assertIn("post-rollback", objects["Job/configure"]["metadata"]["annotations"]["helm.sh/hook"])

    def test_hook_runs_on_the_hosts_of_the_coordinators_by_default(self):
        placement = {"nodeSelector": {"pool": "heddle"}, "tolerations": [{"key": "heddle", "operator": "Exists"}]}
        own = {"nodeSelector": {"pool": "jobs"}}
        for hook in [{}, own]:
            spec = pod(plain({"coordinator": placement, "hook": hook})["Job/configure"])
            self.assertEqual({key: spec.get(key) for key in placement}, {**placement, **hook})

    def test_hook_has_a_deadline_and_does_not_retry_invalid_input(self):
        job = self.full["Job/configure"]["spec"]
        self.assertEqual(job["activeDeadlineSeconds"], 900)
        rule = {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [2, 4]}}
        self.assertIn(rule, job["podFailurePolicy"]["rules"])
        job = plain({"hook": {"activeDeadlineSeconds": 60}})["Job/configure"]["spec"]
        self.assertEqual(job["activeDeadlineSeconds"], 60)

    def test_extras_reach_their_component(self):
        node, store = (container(self.full[name]) for name in ["Deployment/node", "StatefulSet/store"])
        self.assertEqual([v["value"] for v in node["env"] if v["name"] == "RUST_LOG"], ["debug"])
        self.assertEqual([v["value"] for v in store["env"] if v["name"] == "RUST_LOG"], ["info"])
        self.assertIn("--memory=6000", node["args"])
        self.assertIn({"configMapRef": {"name": "proxy"}}, node["envFrom"])
        self.assertIn("scratch", [mount["name"] for mount in node["volumeMounts"]])
        self.assertIn("scratch", [volume["name"] for volume in pod(self.full["Deployment/node"])["volumes"]])
        self.assertNotIn("scratch", json.dumps(self.full["StatefulSet/store"]))

    def test_stored_emulators_relax_only_the_nodes(self):
        self.assertIn("--allow-emulators=team=compiler", container(self.full["Deployment/node"])["args"])
        self.assertEqual([name for name, o in self.full.items() if "Unconfined" in json.dumps(o)], ["Deployment/node"])

    def test_runbook_url_replaces_the_prefix(self):
        def links(rules):
            rules = [rule for group in rules["groups"] for rule in group["rules"]]
            return [rule.get("annotations", {}).get("runbook_url", "") for rule in rules]

        original = links(yaml.safe_load(pathlib.Path(CHART, "files/rules.yaml").read_text()))
        expected = [link.replace("docs/", "https://example.org/heddle/", 1) for link in original]
        self.assertEqual(links(self.full["PrometheusRule/"]["spec"]), expected)

    def test_external_address_leads_only_to_the_coordinators(self):
        self.assertIn("heddle.example.org", self.full["Certificate/tls"]["spec"]["dnsNames"])
        route = self.full["TLSRoute/external"]["spec"]
        self.assertEqual(route["rules"], [{"backendRefs": [{"name": "loom-heddle-coordinator", "port": 7400}]}])
        coordinators = self.full["Service/coordinator"]["spec"]["selector"]
        self.assertEqual(self.full["NetworkPolicy/external"]["spec"]["podSelector"]["matchLabels"], coordinators)

        objects = plain({"external": {"type": "LoadBalancer", "host": "192.0.2.7"}})
        self.assertEqual(objects["Service/external"]["spec"]["selector"], coordinators)
        self.assertIn("192.0.2.7", objects["Certificate/tls"]["spec"]["ipAddresses"])
        ingress = plain({"external": {"type": "Ingress", "host": "h.example.org"}})["Ingress/external"]
        self.assertEqual(ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/ssl-passthrough"], "true")
        insecure = {"tls": {"mode": "none"}, "external": {"type": "LoadBalancer", "allowInsecure": True}}
        self.assertIn("Service/external", render(insecure))

    def test_only_a_passthrough_route_of_openshift_has_no_path(self):
        openshift = ["--api-versions", "route.openshift.io/v1"]
        for class_name, options, mode, expected in [
            ("", openshift, "certManager", ("", "ImplementationSpecific")),
            ("openshift-default", [], "certManager", ("", "ImplementationSpecific")),
            ("cilium", openshift, "certManager", ("/", "Prefix")),
            ("", openshift, "none", ("/", "Prefix")),
            ("", [], "certManager", ("/", "Prefix")),
        ]:
            external = {"type": "Ingress", "host": "h", "className": class_name, "allowInsecure": True}
            ingress = render({"external": external, "tls": {"mode": mode}}, *options)["Ingress/external"]
            (path,) = ingress["spec"]["rules"][0]["http"]["paths"]
            self.assertEqual((path["path"], path["pathType"]), expected, (class_name, options, mode))

    def test_openshift_can_choose_the_user(self):
        unset = {"runAsUser": None, "runAsGroup": None, "fsGroup": None}
        self.assertIn("65532", json.dumps(self.full))
        self.assertNotIn("65532", json.dumps(plain({"podSecurityContext": unset})))

    def test_components_listen_on_and_advertise_the_family_of_their_pods(self):
        for family, wildcard, own in [("IPv4", "0.0.0.0", "$(POD_IP)"), ("IPv6", "[::]", "[$(POD_IP)]")]:
            objects = plain({"ipFamily": family})
            for name, expected in [
                ("StatefulSet/store", f"--listen={wildcard}:7401"),
                ("Deployment/coordinator", f"--listen={wildcard}:7400"),
                ("Deployment/coordinator", f"--address=https://{own}:7400"),
                ("Deployment/node", f"--listen={wildcard}:7402"),
                ("Deployment/node", f"--advertise=https://{own}:7402"),
            ]:
                self.assertIn(expected, container(objects[name])["args"])

    def test_renewal_keeps_the_key_of_the_authority(self):
        self.assertEqual(self.full["Certificate/authority"]["spec"]["privateKey"]["rotationPolicy"], "Never")

    def test_external_address_closes_the_metrics(self):
        for values, is_open in [
            ({}, True),
            ({"external": GATEWAY}, False),
            ({"external": {**GATEWAY, "allowOpenMetrics": True}, "monitoring": {"serviceMonitor": True}}, True),
            ({"external": {**GATEWAY, "allowOpenMetrics": True}, "tls": {"openMetrics": False}}, False),
        ]:
            objects = plain(values)
            for name in ["StatefulSet/store", "Deployment/coordinator", "Deployment/node"]:
                variables = [variable["name"] for variable in container(objects[name])["env"]]
                self.assertEqual("HEDDLE_OPEN_METRICS" in variables, is_open, f"{name}: {values}")

    def test_prometheus_sends_its_token_only_to_verified_pods(self):
        (endpoint,) = self.full["PodMonitor/"]["spec"]["podMetricsEndpoints"]
        self.assertEqual(endpoint["authorization"], {"credentials": {"name": "prometheus-token", "key": "token"}})
        authority = {"secret": {"name": "loom-heddle-tls", "key": "ca.crt"}}
        self.assertEqual(endpoint["tlsConfig"], {"ca": authority, "serverName": "loom-heddle-coordinator"})
        self.assertIn("loom-heddle-coordinator", self.full["Certificate/tls"]["spec"]["dnsNames"])

    def test_recovery_names_its_survivor(self):
        objects = plain({"store": {"recover": {"survivor": 3, "name": "may"}}}, "--is-upgrade")
        self.assertEqual(container(objects["StatefulSet/store"])["args"][-2:], ["--recover=may", "--survivor=3"])

    def test_replace_takes_effect_only_in_an_upgrade(self):
        self.assertNotIn("--replace", container(self.full["StatefulSet/store"])["args"])
        upgraded = plain({"store": {"replace": True}}, "--is-upgrade")
        self.assertIn("--replace", container(upgraded["StatefulSet/store"])["args"])

    def test_coordinator_upgrade_needs_spare_room_only_for_a_single_replica(self):
        for replicas, expected in [(1, 0), (2, 1), (3, 1)]:
            strategy = plain({"coordinator": {"replicas": replicas}})["Deployment/coordinator"]["spec"]["strategy"]
            self.assertEqual(strategy["rollingUpdate"], {"maxUnavailable": expected, "maxSurge": 1})

    def test_node_image_follows_the_release(self):
        for given, expected in [
            ("registry:5000/qemu", "registry:5000/qemu:0.7.0"),
            ("qemu:0.5.0", "qemu:0.7.0"),
            ("heddle:0.6.1-qemu", "heddle:0.7.0-qemu"),
            ("qemu:9.2.0", "qemu:9.2.0"),
            ("qemu:0.5.0@sha256:00", "qemu:0.5.0@sha256:00"),
        ]:
            objects = plain({"image": {"tag": "0.7.0"}, "node": {"image": given}})
            self.assertEqual(container(objects["Deployment/node"])["image"], expected)

    def test_released_image_gets_no_new_options(self):
        text = json.dumps(plain({"image": {"tag": "0.5.0"}}))
        for new in ["--forward", "--advertise", "--node-tls-name", "/availablez", "--prune"]:
            self.assertNotIn(new, text)
            self.assertIn(new, json.dumps(self.full))

    def test_reused_values_of_a_release_render_like_the_defaults(self):
        # With --reuse-values, the old chart's values.yaml takes the place of this chart's.
        additions = {"backup": {"url": "s3://b"}, "external": {"type": "LoadBalancer", "host": "h"}}
        for released in pathlib.Path("tests/released").glob("*/values.yaml"):
            with tempfile.TemporaryDirectory() as chart:
                shutil.copytree(CHART, chart, dirs_exist_ok=True)
                shutil.copy(released, chart)
                for values in [{}, additions]:
                    self.assertEqual(plain(values, chart=chart), plain(values))

    def test_warns_about_an_access_secret_without_tls(self):
        warning = "WARNING: tls.accessSecret has no effect"
        self.assertIn(warning, notes({"tls": {"mode": "none", "accessSecret": "access"}}))
        self.assertNotIn(warning, notes({"tls": {"mode": "certManager", "accessSecret": "access"}}))
        self.assertNotIn(warning, notes({"tls": {"mode": "none"}}))

    def test_refuses_mistakes(self):
        for values, expected in [
            ({"store": {"founders": 2}}, "must be odd"),
            ({"store": {"replica": 2}}, "replica"),
            ({"ipFamily": "ipv6"}, "IPv6"),
            ({"archive": {"url": "s3://a", "qouta": "2T"}}, "qouta"),
            ({"archive": {"quota": "2T"}}, "need archive.url"),
            ({"policies": [{**POLICY, "selecter": "a"}]}, "selecter"),
            ({"policies": [{**POLICY, "every": "hourly"}]}, "every"),
            ({"policies": [POLICY, POLICY]}, "two policies"),
            ({"archive": {"url": "s3://a"}, "backup": {"url": "s3://a/"}}, "location of its own"),
            ({"external": {"type": "LoadBalancer"}, "tls": {"mode": "none"}}, "without TLS"),
            ({"external": {"type": "LoadBalancer"}}, "external.host"),
            ({"external": {"type": "Gateway", "host": "h"}}, "parentRefs"),
            ({"external": {**GATEWAY, "className": "nginx"}}, "external.className applies only"),
            ({"external": {**GATEWAY, "type": "Ingress"}}, "external.parentRefs applies only"),
            (
                {"external": {**GATEWAY, "from": [{"podSelector": {}}]}, "networkPolicy": {"enabled": False}},
                "set networkPolicy.enabled",
            ),
            ({"external": GATEWAY, "monitoring": {"serviceMonitor": True}}, "set monitoring.tokenSecret"),
            ({"monitoring": {"tokenSecret": "token"}}, "tls.accessSecret"),
            ({"tls": {"issuers": [ISSUER]}}, "exactly one of"),
            ({"tls": {"issuers": [{**ISSUER, "keys": "a.json"}]}}, "tls.issuerKeys"),
            ({"policies": [POLICY], "image": {"tag": "0.5.0"}}, "0.6.0 or later"),
            (
                {"policies": [{**POLICY, "compact": True}], "node": {"resources": {"limits": {"memory": "1Gi"}}}},
                "at least 2Gi",
            ),
        ]:
            result = template({"tls": {"mode": "certManager"}, **values})
            self.assertNotEqual(result.returncode, 0, values)
            self.assertIn(expected, result.stderr)


unittest.main()
