"""Enables authentication through etcd's API, and then administers the cluster as root."""

import base64
import contextlib
import json
import secrets
from typing import Any

from lib.clients import Gateway, RequestFailed
from lib.stores import Cluster, Member

USER = "agent"


class AuthenticatedCluster:
    """USER has the permission to read and write the keys with the prefix. Both users have `password`."""

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self.password, self.token = secrets.token_hex(16), ""
        first, end = (base64.b64encode(prefix.encode() + suffix).decode() for suffix in (b"", b"\xff"))
        with contextlib.closing(Gateway(cluster.members[0].client)) as client:
            client.call("auth/role/add", {"name": USER})
            client.call("auth/role/grant", {"name": USER, "perm": {"permType": "READWRITE", "key": first, "range_end": end}})
            for user in ("root", USER):
                client.call("auth/user/add", {"name": user, "password": self.password})
                client.call("auth/user/grant", {"user": user, "role": user})
            client.call("auth/enable", {})

    def call(self, member: Member, path: str, message: dict[str, Any]) -> Any:
        """One attempt, with a new token if the last attempt was refused: a restart of etcd forgets tokens."""
        with contextlib.closing(Gateway(member.client)) as client:
            if not self.token:
                self.token = client.call("auth/authenticate", {"name": "root", "password": self.password})["token"]
            client.connection.request("POST", f"/v3/{path}", json.dumps(message), {"Authorization": self.token})
            response = client.connection.getresponse()
            content = response.read()
        if response.status != 200:
            self.token = ""
            raise RequestFailed(f"{path} returned {response.status}: {content[:300].decode(errors='replace')}")
        return json.loads(content)
