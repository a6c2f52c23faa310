"""Translates a pod into the arguments of `docker run`, as the kubelet and the cluster's DNS would."""

import base64
import re
import threading
from pathlib import Path
from typing import Any

from cluster import Failure
from lib.checks import HttpError, expect
from lib.docker import Docker

from suites.etcd_clients.kubernetes import collection

from .control_plane import ScheduledControlPlane


def expand(text: str, environment: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: environment.get(match[1], match[0]), text)


class Containers:
    """The containers of the pods in one namespace."""

    def __init__(self, plane: ScheduledControlPlane, docker: Docker, namespace: str) -> None:
        self.plane, self.docker, self.namespace = plane, docker, namespace
        self.prefix = f"{docker.name}-{namespace}-"
        self.volumes: dict[str, str] = {}
        self.volumes_lock = threading.Lock()

    def get(self, resource: str, name: str) -> Any:
        return self.plane.call(f"{collection(self.namespace, resource)}/{name}")

    def data(self, resource: str, name: str, optional: bool = False) -> dict[str, bytes]:
        try:
            data = self.get(resource, name).get("data", {})
        except HttpError as error:
            if error.status == 404 and optional:
                return {}
            raise
        return {key: base64.b64decode(value) if resource == "secrets" else value.encode() for key, value in data.items()}

    def environment(self, pod: Any) -> dict[str, str]:
        [container], metadata = pod["spec"]["containers"], pod["metadata"]
        found: dict[str, str] = {}
        for source in container.get("envFrom", []):
            [(kind, reference)] = source.items()
            data = self.data({"configMapRef": "configmaps", "secretRef": "secrets"}[kind], reference["name"])
            found |= {key: value.decode() for key, value in data.items()}
        for variable in container["env"]:
            if "value" in variable:
                found[variable["name"]] = expand(variable["value"], found)
            elif label := re.fullmatch(r"metadata\.labels\['(.*)'\]", path := variable["valueFrom"]["fieldRef"]["fieldPath"]):
                found[variable["name"]] = metadata["labels"].get(label[1], "")
            else:
                found[variable["name"]] = metadata[path.removeprefix("metadata.")]
        return found

    def files(self, volume: Any) -> dict[str, bytes] | None:
        """The files of a volume that is made from ConfigMaps or Secrets."""
        if "configMap" in volume:
            return self.data("configmaps", volume["configMap"]["name"])
        if "secret" in volume:
            return self.data("secrets", volume["secret"]["secretName"])
        if "projected" not in volume:
            return None
        found: dict[str, bytes] = {}
        for secret in (source["secret"] for source in volume["projected"]["sources"]):
            data = self.data("secrets", secret["name"], secret.get("optional", False))
            found |= {item["path"]: data[item["key"]] for item in secret["items"] if item["key"] in data}
        return found

    def folder(self, pod: Any, volume: Any) -> Path:
        return self.plane.lab.files / "pods" / str(pod["metadata"]["uid"]) / str(volume["name"])

    def update_files(self, pod: Any) -> None:
        for volume in pod["spec"]["volumes"]:
            folder = self.folder(pod, volume)
            folder.mkdir(parents=True, exist_ok=True)
            folder.chmod(0o755)
            for name, content in (self.files(volume) or {}).items():
                file = folder / name
                if not file.exists() or file.read_bytes() != content:
                    file.parent.mkdir(exist_ok=True)
                    file.parent.chmod(0o755)
                    partial = file.with_name(".partial")
                    partial.write_bytes(content)
                    partial.chmod(0o644)
                    partial.replace(file)

    def mount(self, pod: Any, mount: Any) -> str:
        [volume] = [volume for volume in pod["spec"]["volumes"] if volume["name"] == mount["name"]]
        target = f"target={mount['mountPath']}" + (",readonly" if mount.get("readOnly") else "")
        if "emptyDir" in volume:
            return f"type=tmpfs,{target}"
        if "persistentVolumeClaim" in volume:
            # A new claim of the same name has another uid, and so gets an empty volume.
            uid = self.get("persistentvolumeclaims", volume["persistentVolumeClaim"]["claimName"])["metadata"]["uid"]
            with self.volumes_lock:
                if uid not in self.volumes:
                    image, group = pod["spec"]["containers"][0]["image"], pod["spec"]["securityContext"]["fsGroup"]
                    self.volumes[uid] = self.docker.volume(uid, image, group)
            return f"type=volume,source={self.volumes[uid]},volume-nocopy,{target}"
        if self.files(volume) is None:
            raise Failure(f"the test cannot mount the volume {volume}")
        return f"type=bind,source={self.folder(pod, volume)},{target}"

    def host_name(self, pod: Any) -> str:
        """The name that the cluster's DNS has for a pod that is not ready yet."""
        service = self.get("services", pod["spec"]["subdomain"])["spec"]
        is_selected = service["selector"].items() <= pod["metadata"]["labels"].items()
        expect(
            is_selected and service["clusterIP"] == "None" and service.get("publishNotReadyAddresses"),
            "the StatefulSet's Service must be headless, select the pods, and publish those that are not ready",
        )
        return f"{pod['spec']['hostname']}.{pod['spec']['subdomain']}.{self.namespace}.svc.cluster.local"

    def command(self, pod: Any) -> list[str]:
        [container], security = pod["spec"]["containers"], pod["spec"]["securityContext"]
        environment, restrictions = self.environment(pod), container["securityContext"]
        options = [f"--name={self.prefix}{pod['metadata']['name']}", f"--hostname={pod['spec']['hostname']}"]
        # Docker forwards names that it does not know. The container's own loopback ends those queries.
        options += [f"--network={self.docker.name}", f"--network-alias={self.host_name(pod)}", "--dns=127.0.0.1", "--dns-search=."]
        options += [f"--user={security['runAsUser']}:{security['runAsGroup']}", f"--group-add={security['fsGroup']}"]
        options += [f"--cap-drop={capability}" for capability in restrictions["capabilities"]["drop"]]
        options += ["--read-only"] if restrictions["readOnlyRootFilesystem"] else []
        options += [] if restrictions["allowPrivilegeEscalation"] else ["--security-opt=no-new-privileges"]
        options += [f"--env={name}={value}" for name, value in environment.items()]
        options += [f"--mount={self.mount(pod, mount)}" for mount in container["volumeMounts"]]
        words = [expand(word, environment) for word in container.get("command", []) + container.get("args", [])]
        if "command" in container:
            options.append(f"--entrypoint={words.pop(0)}")
        return ["docker", *self.docker.run_command(*options), container["image"], *words]
