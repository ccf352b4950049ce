"""Stands in for the scheduler, the kubelet, kube-proxy and DNS in tests/kube.

Each pod gets a network namespace, and each container is a real process in a chroot with the pod's volumes. A pod is
ready when its own probe succeeds. An image's tag selects the binary WORK/images/TAG.

Usage: kubelet.py WORK PREFIX

A pod's address is PREFIX followed by a number.
"""

import base64
import contextlib
import http.client
import itertools
import json
import os
import pathlib
import random
import re
import shlex
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
import urllib.error
import urllib.request

WORK = pathlib.Path(sys.argv[1])
PREFIX = sys.argv[2]
FAMILY = socket.AF_INET6 if ":" in PREFIX else socket.AF_INET
# Without `nodad`, a new IPv6 address is unusable for a second.
MASK = "/64 nodad" if FAMILY == socket.AF_INET6 else "/24"
API = ssl.create_default_context(cafile=WORK / "certificates/apiserver.crt")
TOKEN = (WORK / "tokens.csv").read_text().split(",")[0]
# Like the kubelet, a probe does not verify the pod's certificate.
PROBE = ssl._create_unverified_context()


def api(path, method="GET", body=None):
    """Calls the API server. Returns None if the object does not exist or has been replaced."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"https://127.0.0.1:6443/api/v1/{path}", data, headers, method=method)
    try:
        with urllib.request.urlopen(request, context=API, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        if error.code in (404, 409):
            return None
        raise RuntimeError(f"{method} {path}: {error.read().decode()}") from error


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


def spawn(function, *arguments):
    def run():
        try:
            function(*arguments)
        except Exception:
            traceback.print_exc()

    threading.Thread(target=run, daemon=True).start()


class Pod:
    def __init__(self, pod, number):
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name, self.namespace = self.metadata["name"], self.metadata["namespace"]
        self.path = f"namespaces/{self.namespace}/pods/{self.name}"
        self.netns, self.ip = f"pod{number}", f"{PREFIX}{number}"
        self.dir = WORK / "pods" / self.netns
        self.deleted = threading.Event()
        self.is_ready = False

    def run(self):
        api(f"{self.path}/binding", "POST", {"metadata": {"name": self.name}, "target": {"name": "host"}})
        shell(f"""
            ip netns add {self.netns}
            ip link add {self.netns} master pods up type veth peer name eth0 netns {self.netns}
            ip -n {self.netns} link set lo up
            ip -n {self.netns} link set eth0 up
            ip -n {self.netns} address add {self.ip}{MASK} dev eth0
            ip -n {self.netns} route add default via {PREFIX}1""")
        self.report("Running")
        (main,) = self.spec["containers"]
        while not self.deleted.is_set():
            for container in [*self.spec.get("initContainers", []), main]:
                if code := self.run_container(container):
                    break
            if self.spec["restartPolicy"] == "Never":
                # A Job's failure policy reads the exit code.
                key = "containerStatuses" if container is main else "initContainerStatuses"
                status = {"name": container["name"], "state": {"terminated": {"exitCode": code}}}
                self.report("Failed" if code else "Succeeded", **{key: [status]})
                self.deleted.wait()
            self.deleted.wait(1)
        shell(f"ip link delete {self.netns}; ip netns delete {self.netns}")
        api(self.path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}})

    def report(self, phase, is_ready=False, **fields):
        self.is_ready = is_ready
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        conditions = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]
        status = {"phase": phase, "podIP": self.ip, "podIPs": [{"ip": self.ip}], "conditions": conditions}
        api(f"{self.path}/status", "PATCH", {"status": status | fields})

    def read(self, kind, name):
        data = api(f"namespaces/{self.namespace}/{kind}/{name}").get("data", {})
        return {key: base64.b64decode(text).decode() if kind == "secrets" else text for key, text in data.items()}

    def volume_dir(self, volume):
        claim = volume.get("persistentVolumeClaim")
        path = WORK / "volumes" / self.namespace / claim["claimName"] if claim else self.dir / volume["name"]
        path.mkdir(parents=True, exist_ok=True)
        if claim or "emptyDir" in volume:
            os.chown(path, self.spec["securityContext"]["runAsUser"], self.spec["securityContext"]["fsGroup"])
        return path

    def project_files(self):
        """Writes the current contents of Secrets and ConfigMaps into their volumes."""
        for volume in self.spec["volumes"]:
            for source in volume.get("projected", {}).get("sources", [volume]):
                for key, kind in [("secret", "secrets"), ("configMap", "configmaps")]:
                    if reference := source.get(key):
                        data = self.read(kind, reference.get("name") or reference["secretName"])
                        for item in reference.get("items") or [{"key": name, "path": name} for name in data]:
                            file = self.volume_dir(volume) / item["path"]
                            if not file.exists() or file.read_text() != data[item["key"]]:
                                (self.dir / "new").write_text(data[item["key"]])
                                (self.dir / "new").rename(file)

    def run_container(self, container):
        """Runs a container until it exits or the pod is deleted, and returns its exit status."""
        self.dir.mkdir(parents=True, exist_ok=True)
        self.project_files()
        with open(WORK / "logs" / f"{self.namespace}-{self.name}.log", "a") as log:
            process = subprocess.Popen(self.command(container), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        probe, failures = container.get("readinessProbe"), 0
        for round_number in itertools.count(1):
            if self.deleted.wait(0.5) or process.poll() is not None:
                break
            if probe:
                failures = 0 if self.probe(probe) else failures + 1
                is_ready = failures == 0 or (self.is_ready and failures < probe["failureThreshold"])
                if is_ready != self.is_ready:
                    self.report("Running", is_ready)
            if round_number % 10 == 0:
                # The Secrets may be gone if the release is being uninstalled.
                with contextlib.suppress(AttributeError):
                    self.project_files()
        self.report("Running")
        process.terminate()
        try:
            return process.wait(self.spec["terminationGracePeriodSeconds"])
        except subprocess.TimeoutExpired:
            process.kill()
            return process.wait()

    def command(self, container):
        fields = {"metadata.name": self.name, "status.podIP": self.ip}
        env = {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: env.get(match[1], match[0]), text)

        for source in container.get("envFrom", []):
            env |= self.read("secrets", source["secretRef"]["name"])
        for variable in container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef")
            env[variable["name"]] = fields[field["fieldPath"]] if field else expand(variable.get("value", ""))

        root = self.dir / f"root-{container['name']}"
        system = ["/usr", "/lib", "/lib64", "/dev", "/proc", "/etc/ssl"]
        mounts = {path: pathlib.Path(path) for path in system if os.path.exists(path)}
        mounts["/heddle"] = WORK / "images" / container["image"].rsplit(":", 1)[1]
        mounts["/etc/hosts"] = WORK / "hosts"
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        mounts |= {mount["mountPath"]: self.volume_dir(volumes[mount["name"]]) for mount in container["volumeMounts"]}
        script = []
        for target, source in mounts.items():
            point = root / target.lstrip("/")
            point.parent.mkdir(parents=True, exist_ok=True)
            point.mkdir(exist_ok=True) if source.is_dir() else point.touch()
            script.append(shlex.join(["mount", "--rbind", str(source), str(point)]))
        user = "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        start = ["chroot", f"--userspec={user}", str(root), "/usr/bin/env", "-i", *map("=".join, env.items())]
        script.append("exec " + shlex.join([*start, "/heddle", *map(expand, container["args"])]))
        # `ip netns exec` also creates a mount namespace.
        return ["ip", "netns", "exec", self.netns, "sh", "-ec", "\n".join(script)]

    def port(self, name):
        return next(p["containerPort"] for p in self.spec["containers"][0]["ports"] if p["name"] == name)

    def probe(self, probe):
        get = probe["httpGet"]
        address = (self.ip, self.port(get["port"]))
        if get["scheme"] == "HTTPS":
            connection = http.client.HTTPSConnection(*address, timeout=probe["timeoutSeconds"], context=PROBE)
        else:
            connection = http.client.HTTPConnection(*address, timeout=probe["timeoutSeconds"])
        with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
            connection.request("GET", get["path"])
            return connection.getresponse().status == 200
        return False


pods = {}


def endpoints(service):
    """Returns the pods that a Service selects, ready or not."""
    namespace, selector = service["metadata"]["namespace"], service["spec"]["selector"].items()
    running = [pod for pod in list(pods.values()) if not pod.deleted.is_set()]
    return [pod for pod in running if pod.namespace == namespace and selector <= pod.metadata["labels"].items()]


def proxy(service):
    """Passes each connection to a Service on to a random ready pod."""

    def copy(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def forward(client):
        with client, contextlib.suppress(OSError, IndexError):
            pod = random.choice([pod for pod in endpoints(service) if pod.is_ready])
            with socket.create_connection((pod.ip, pod.port(port["targetPort"]))) as server:
                for end in (client, server):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                spawn(copy, client, server)
                copy(server, client)

    ip, (port,) = service["spec"]["clusterIP"], service["spec"]["ports"]
    shell(f"ip address add {ip}{MASK} dev pods")
    listener = socket.create_server((ip, port["port"]), family=FAMILY)
    if service["spec"]["type"] == "LoadBalancer":
        path = "namespaces/{namespace}/services/{name}/status".format(**service["metadata"])
        api(path, "PATCH", {"status": {"loadBalancer": {"ingress": [{"ip": ip}]}}})
    while True:
        spawn(forward, listener.accept()[0])


def write_hosts(services):
    lines = []
    for service in services:
        name, spec = service["metadata"]["name"], service["spec"]
        if spec["clusterIP"] != "None":
            lines.append(f"{spec['clusterIP']} {name}\n")
            continue
        for pod in endpoints(service):
            if pod.is_ready or spec.get("publishNotReadyAddresses"):
                lines.append(f"{pod.ip} {pod.spec['hostname']}.{name}\n")
    # The file is bind-mounted, so overwrite it in place. Padding avoids truncating it under a reader.
    with open(WORK / "hosts", "r+") as file:
        file.write("".join(lines).ljust(4096, "\n"))


def main():
    shell(f"ip link add pods up address 02:00:00:00:00:01 type bridge; ip address add {PREFIX}1{MASK} dev pods")
    (WORK / "hosts").touch()
    proxied = set()
    while True:
        listed = {pod["metadata"]["uid"]: pod for pod in api("pods")["items"]}
        for uid, pod in listed.items():
            if uid not in pods:
                pods[uid] = Pod(pod, 2 + len(pods))
                spawn(pods[uid].run)
        for uid, pod in pods.items():
            if uid not in listed or "deletionTimestamp" in listed[uid]["metadata"]:
                pod.deleted.set()
        services = [service for service in api("services")["items"] if "selector" in service["spec"]]
        write_hosts(services)
        for service in services:
            if service["spec"]["clusterIP"] != "None" and service["metadata"]["uid"] not in proxied:
                proxied.add(service["metadata"]["uid"])
                spawn(proxy, service)
        for claim in api("persistentvolumeclaims")["items"]:
            if claim["status"]["phase"] != "Bound":
                path = "namespaces/{namespace}/persistentvolumeclaims/{name}/status".format(**claim["metadata"])
                status = {"phase": "Bound", "capacity": claim["spec"]["resources"]["requests"]}
                api(path, "PATCH", {"status": status})
        time.sleep(0.5)


main()
