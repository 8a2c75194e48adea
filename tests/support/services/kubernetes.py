"""The two halves of Kubernetes that test the Helm chart: a real control plane, and a stand-in for a node."""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from docker.models.containers import Container

from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.helm import Manifests
from tests.support.clients.raw_client import eventually
from tests.support.runner.ports import free_port
from tests.support.runner.prerequisites import find_program
from tests.support.services.podman import TIMEOUT_S, Podman

ZONE_LABEL = "topology.kubernetes.io/zone"


@dataclass(frozen=True)
class ControlPlane:
    """An API server with its controllers and scheduler. Pods are admitted and scheduled, but never run."""

    kubeconfig: Path

    def kubectl(self, *arguments: str, stdin: str = "", check: bool = True) -> str:
        """Run kubectl and return its output."""
        command = [find_program("kubectl", target="kubernetes"), f"--kubeconfig={self.kubeconfig}", *arguments]
        command.append(f"--cache-dir={self.kubeconfig.parent}")
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        assert not (check and result.returncode), result.stderr
        return result.stdout

    def create(self, kind: str, name: str, labels: Mapping[str, str], **fields: Any) -> None:
        """Create a resource of the core API group."""
        resource = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": labels}, **fields}
        self.kubectl("create", "--filename=-", stdin=json.dumps(resource))


@contextlib.contextmanager
def run_control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Start a control plane on loopback."""
    authority, token, port = CertificateAuthority(), secrets.token_hex(), free_port()
    authority.write_certificate(directory / "ca.pem")
    authority.issue_server(rsa_bits=2048).write_keystore(directory / "server.pem")
    (directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "ca.pem"}
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "kafka"}}],
        "current-context": "test",
    }
    plane = ControlPlane(directory / "kubeconfig")
    plane.kubeconfig.write_text(json.dumps(kubeconfig))
    with contextlib.ExitStack() as stack:

        def start(name: str, options: str) -> None:
            log = stack.enter_context((directory / f"{name}.log").open("w"))
            command = [find_program(name, target="kubernetes"), *options.split()]
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)).kill)

        etcd, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        start("etcd", f"--listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls={peer}")
        start(
            "kube-apiserver",
            f"""--etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={port} --advertise-address=127.0.0.1
            --endpoint-reconciler-type=none --tls-cert-file=server.pem --tls-private-key-file=server.pem
            --token-auth-file=tokens --authorization-mode=RBAC --service-account-issuer=https://localhost
            --service-account-key-file=server.pem --service-account-signing-key-file=server.pem
            --disable-admission-plugins=TaintNodesByCondition --feature-gates=PodTopologyLabelsAdmission=true""",
        )
        eventually(
            lambda: plane.kubectl("get", "--raw=/readyz", check=False) == "ok", timeout_s=TIMEOUT_S, interval_s=1
        )
        options = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        start("kube-controller-manager", f"{options} --controllers=statefulset,serviceaccount")
        start("kube-scheduler", options)
        yield plane


class Node:
    """Does the work of the kubelet, the DNS server and the load balancers for a release, using Podman.

    Only fully qualified names resolve, as for a client in another namespace.
    """

    def __init__(
        self, podman: Podman, directory: Path, manifests: Manifests, secret_data: Mapping[str, Mapping[str, str]]
    ) -> None:
        self._podman, self._directory, self._manifests, self._secret_data = podman, directory, manifests, secret_data
        self._stateful_set = manifests["StatefulSet/odradek"]["spec"]
        self._pod = self._stateful_set["template"]["spec"]
        (self._container,) = self._pod["containers"]
        self._ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}

    def start_pod(self, ordinal: int, zone: str = "") -> Container:
        """Start a pod, and add it to the Services that select it."""
        name = f"odradek-{ordinal}"
        labels = self._stateful_set["template"]["metadata"]["labels"] | {
            "statefulset.kubernetes.io/pod-name": name,
            "apps.kubernetes.io/pod-index": str(ordinal),
            ZONE_LABEL: zone,
        }
        ids, security = self._pod["securityContext"], self._container["securityContext"]
        mounts = [
            f"{self._create_volume(name, mount['name'])}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"
            for mount in self._container["volumeMounts"]
        ]
        container = self._podman.client.containers.run(
            self._podman.image,
            self._container.get("args"),
            detach=True,
            hostname=name,
            environment=self._build_environment(name, labels),
            volumes=[*mounts, f"{self._podman.hosts_file}:/etc/hosts:ro"],
            user=f"{ids['runAsUser']}:{ids['runAsGroup']}",
            read_only=security["readOnlyRootFilesystem"],
            cap_drop=security["capabilities"]["drop"],
        )
        container.reload()
        if address := container.attrs["NetworkSettings"]["IPAddress"]:
            for service in self._manifests.values():
                if service["kind"] == "Service" and service["spec"]["selector"].items() <= labels.items():
                    self._add_endpoint(service, name, address)
        return container

    def wait_ready(self, container: Container) -> None:
        """Wait until both probes of a pod succeed."""
        address = container.attrs["NetworkSettings"]["IPAddress"]
        probes = (self._container[name]["httpGet"] for name in ("livenessProbe", "readinessProbe"))
        urls = [f"http://{address}:{self._ports[probe['port']]}{probe['path']}" for probe in probes]

        def is_ready() -> bool:
            container.reload()
            assert container.status == "running", container.logs().decode()
            return not self._podman.run(
                "curl", "--noproxy", "*", "--fail", "--fail-early", *urls, check=False
            ).returncode

        eventually(is_ready, timeout_s=TIMEOUT_S, interval_s=0.5)

    def _build_environment(self, pod_name: str, labels: Mapping[str, str]) -> dict[str, str]:
        fields = {"metadata.name": pod_name} | {f"metadata.labels['{key}']": value for key, value in labels.items()}
        environment: dict[str, str] = {}
        for source in self._container.get("envFrom", ()):
            environment |= self._secret_data[source["secretRef"]["name"]]
        for variable in self._container["env"]:
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": path}}:
                    value = fields[path]
                case {"secretKeyRef": {"name": name, "key": key}}:
                    value = self._secret_data[name][key]
                case _:
                    value = re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], variable["value"])
            environment[variable["name"]] = value
        return environment

    def _create_volume(self, pod_name: str, name: str) -> Path:
        directory, group = self._directory / pod_name / name, self._pod["securityContext"]["fsGroup"]
        files, mode = {}, 0o644
        match next((volume for volume in self._pod["volumes"] if volume["name"] == name), None):
            case {"hostPath": {"path": path}}:
                return Path(path)
            case {"configMap": {"name": source}}:
                files = self._manifests[f"ConfigMap/{source}"]["data"]
            case {"secret": {"secretName": source, "items": items, "defaultMode": mode}}:
                files = {item["path"]: self._secret_data[source][item["key"]] for item in items}
            case None:
                assert name in [claim["metadata"]["name"] for claim in self._stateful_set["volumeClaimTemplates"]]
                (directory / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        directory.mkdir(parents=True, exist_ok=True)
        os.chown(directory, 0, group)
        directory.chmod(0o2770)
        for file_name, text in files.items():  # Kubernetes links to the files, so that it can replace them atomically
            target, link = directory / "..data" / file_name, directory / file_name
            target.parent.mkdir(exist_ok=True)
            target.write_text(text)
            target.chmod(mode)
            link.unlink(missing_ok=True)
            link.symlink_to(target.relative_to(directory))
        return directory

    def _add_endpoint(self, service: Any, pod_name: str, address: str) -> None:
        metadata, spec = service["metadata"], service["spec"]
        assert all(port["port"] == self._ports[port["targetPort"]] for port in spec["ports"]), (
            "ports are not translated"
        )
        names = [f"{metadata['name']}.{metadata['namespace']}.svc.cluster.local"]
        if spec.get("clusterIP") == "None" and metadata["name"] == self._stateful_set["serviceName"]:
            names.append(f"{pod_name}.{names[0]}")
        if spec.get("type") == "LoadBalancer":
            names.append(metadata["annotations"]["external-dns.alpha.kubernetes.io/hostname"])
        with self._podman.hosts_file.open("a") as hosts:
            hosts.writelines(f"{address} {name}\n" for name in names)
