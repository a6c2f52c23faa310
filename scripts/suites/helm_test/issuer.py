"""Replaces cert-manager: issues the Certificates of a namespace with openssl, into Secrets of cert-manager's layout."""

import base64
import secrets

from suites.etcd_clients.kubernetes import collection

from .kubelet import Kubelet

NEW_CERTIFICATE = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "30")
EXTENDED_USAGES = {"server auth": "serverAuth", "client auth": "clientAuth"}


class Issuer:
    def __init__(self, kubelet: Kubelet) -> None:
        self.kubelet, self.lab = kubelet, kubelet.plane.lab
        self.folder = self.lab.files / f"issuer-{secrets.token_hex(4)}"
        self.folder.mkdir()
        self.lab.output([*NEW_CERTIFICATE, "-subj", "/CN=test", "-keyout", self.folder / "ca.key", "-out", self.folder / "ca.crt"])
        self.issued: set[str] = set()
        kubelet.spawn(self.run)

    def renew_all(self) -> None:
        self.issued = set()

    def run(self) -> None:
        while not self.kubelet.stopping.wait(1):
            for certificate in self.kubelet.plane.items(f"/apis/cert-manager.io/v1/namespaces/{self.kubelet.namespace}/certificates"):
                if certificate["metadata"]["uid"] not in self.issued:
                    self.issued.add(certificate["metadata"]["uid"])
                    self.issue(**certificate["spec"])

    def issue(self, *, secretName: str, commonName: str, uris: list[str], dnsNames: list[str], usages: list[str], **_: object) -> None:
        extensions = (
            "basicConstraints=critical,CA:FALSE",
            "subjectAltName=" + ",".join([*(f"URI:{uri}" for uri in uris), *(f"DNS:{name}" for name in dnsNames)]),
            "extendedKeyUsage=" + ",".join(EXTENDED_USAGES[usage] for usage in usages if usage in EXTENDED_USAGES),
        )
        files = {"-CA": "ca.crt", "-CAkey": "ca.key", "-keyout": "tls.key", "-out": "tls.crt"}
        options = [word for option, name in files.items() for word in (option, self.folder / name)]
        self.lab.output(
            [*NEW_CERTIFICATE, "-subj", f"/CN={commonName}", *options, *(word for one in extensions for word in ("-addext", one))]
        )
        data = {name: base64.b64encode((self.folder / name).read_bytes()).decode() for name in ("tls.crt", "tls.key", "ca.crt")}
        plane, path = self.kubelet.plane, collection(self.kubelet.namespace, "secrets")
        if plane.is_gone(f"{path}/{secretName}"):
            plane.create(path, secretName, type="kubernetes.io/tls", data=data)
        else:
            plane.patch(f"{path}/{secretName}", {"data": data})
