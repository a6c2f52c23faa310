"""The scenarios of Kubernetes, Patroni and Vault, with mTLS and authentication."""

from . import kubernetes, patroni, vault
from .deployment import DeployedStore, Deployment
from .etcdctl import Etcdctl
from .lab import Lab

DEPLOYMENT = Deployment(mtls=True, authentication=True)


def secured_store(lab: Lab) -> DeployedStore:
    """Checks first that the store demands both a certificate and a user."""
    store = lab.deployed_store()
    ca = f"--cacert={store.ca.certificate}"
    Etcdctl(lab, store.endpoints(), ca, "--command-timeout=2s").fails("get key", "context deadline exceeded")
    certificate, key = store.ca.issue_client("stranger", "/CN=stranger")
    Etcdctl(lab, store.endpoints(), ca, f"--cert={certificate}", f"--key={key}").fails("get key", "permission denied")
    return store


def run_kubernetes(lab: Lab) -> None:
    store = secured_store(lab)
    # kube-apiserver has no option for a password.
    certificate, key = store.add_certificate_user("kube-apiserver-etcd-client", "root")
    kubernetes.run(lab, f"--etcd-cafile={store.ca.certificate}", f"--etcd-certfile={certificate}", f"--etcd-keyfile={key}")


def run_patroni(lab: Lab) -> None:
    store = secured_store(lab)
    files = {"cacert": str(store.ca.certificate), "cert": str(store.certificate), "key": str(store.key)}
    patroni.run(lab, protocol="https", username="patroni", password=store.add_user("patroni", "/service/"), **files)


def run_vault(lab: Lab) -> None:
    store = secured_store(lab)
    # This Common Name is no user, so the password must take precedence.
    certificate, key = store.ca.issue_client("vault", "/CN=vault.example")
    files = {"tls_ca_file": str(store.ca.certificate), "tls_cert_file": str(certificate), "tls_key_file": str(key)}
    vault.run(lab, username="vault", password=store.add_user("vault", "/vault/"), **files)
