"""Builds values as the Kubernetes API server stores them."""

ENCRYPTED = b"k8s:enc:aescbc:v1:key1:"


def varint(number: int) -> bytes:
    number %= 2**64
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, content: int | str | bytes) -> bytes:
    if isinstance(content, int):
        return varint(number << 3) + varint(content)
    data = content.encode() if isinstance(content, str) else content
    return varint(number << 3 | 2) + varint(len(data)) + data


def message(*contents: int | str | bytes) -> bytes:
    """A message whose fields are numbered from 1."""
    return b"".join(field(number, content) for number, content in enumerate(contents, 1))


def stored(api_version: str, kind: str, fields: bytes) -> bytes:
    labels = field(11, message("app", "web")) + field(11, message("app.kubernetes.io/part-of", "checkout"))
    metadata = message("web", "", "shop") + field(8, message(1_700_000_000, 0)) + labels
    return b"k8s\0" + message(message(api_version, kind), field(1, metadata) + fields, "", "")


def deployment(replicas: int, image: str) -> bytes:
    pod = field(2, field(2, message("server", image)))
    spec = message(replicas, message(message("app", "web")), pod, message("RollingUpdate"))
    return stored("apps/v1", "Deployment", field(2, spec))
