#!/usr/bin/env python3
"""A stub of S3 on loopback, with a switch for each way in which other stores differ. Prints its port.

It has the buckets `bucket` and `other`, keeps objects in memory, and checks no signature. For the virtual-hosted style,
use it as the proxy for http://BUCKET.s3.localhost. `POST /?advance=SECONDS` sets its clock ahead.
"""

import argparse
import dataclasses
import datetime
import hashlib
import re
import secrets
import sys
import threading
import time
from collections.abc import Sequence
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

sys.dont_write_bytecode = True
from store_stub import StoreHandler, http_date, serve

BUCKETS = ("bucket", "other")
DOMAIN = "s3.localhost"
PART_BYTES_MIN = 5 << 20
# The objects of a folder lag for longer than a test runs. A listing with a delimiter must catch up, or no archive is found.
LAG_SECONDS, FOLDER_LAG_SECONDS = 600, 1

SWITCHES = {
    "ignore-conditions": "If-None-Match is ignored",
    "conditions-501": "If-None-Match gets 501",
    "conditions-400": "If-None-Match gets 400",
    "conditions-304": "a failed condition gets 304, not 412",
    "racy-conditions": "the condition is checked before the write, without a lock",
    "conflicts": "every other conditional write gets 409 ConditionalRequestConflict",
    "no-multipart-conditions": "If-None-Match on CompleteMultipartUpload gets 501",
    "locked-objects": "a write to an existing object gets 403 ObjectLockedByBucketPolicy",
    "one-write-per-second": "a second write to a key within a second gets 429",
    "rate-limit-403": "every request gets 403 RequestRateLimitExceeded",
    "no-bulk-delete": "DeleteObjects gets 501",
    "no-checksums": "a checksum header gets 501",
    "require-checksums": "an upload without a checksum gets 400, as with a default object lock",
    "equal-parts": "all parts but the last must have one size",
    "path-only": "a bucket in the host name is ignored",
    "virtual-only": "a bucket in the path gets 403",
    "region-auto": "regions other than auto and us-east-1 get 400 InvalidRegionName",
    "region-garage": "regions other than garage get 400 AuthorizationHeaderMalformed",
    "region-redirect": "regions other than eu-west-1 get 301 without a location",
    "missing-403": "reading a missing object gets 403",
    "delete-404": "deleting a missing object gets 404",
    "no-bucket-code": "a missing bucket gets NoSuchKey",
    "list-v1": "listings ignore the parameters of version 2, and so end after one page",
    "ignore-start-after": "listings ignore start-after",
    "unordered": "listings are not sorted",
    "short-pages": "a page has two names",
    "lagging-listings": "listings omit new objects, and show deleted ones",
    "folder-objects": "each folder is also an empty object",
    "delete-markers": "a delete leaves a delete marker",
    "opaque-etags": "ETags are no MD5, and have no quotes",
}

# From real servers, documentation and public bug reports. No source says how Wasabi treats conditional writes.
PROFILES = {
    "aws": ("conflicts", "region-redirect"),
    "minio": ("path-only",),
    "minio-2024-02": ("path-only", "ignore-conditions"),
    "ceph": ("path-only",),
    "ceph-versioned": ("path-only", "ignore-conditions"),
    "r2": ("region-auto", "equal-parts", "one-write-per-second"),
    "b2": ("conditions-501", "delete-markers"),
    "wasabi": (),
    "garage": ("region-garage", "ignore-conditions"),
}


class S3Error(Exception):
    """The arguments are the status, the code and the message."""


@dataclasses.dataclass
class StoredObject:
    content: bytes
    stored_at: float
    etag: str
    deleted_at: float | None = None


@dataclasses.dataclass
class Bucket:
    objects: dict[str, StoredObject] = dataclasses.field(default_factory=dict)
    uploads: dict[str, dict[int, bytes]] = dataclasses.field(default_factory=dict)
    written_at: dict[str, float] = dataclasses.field(default_factory=dict)
    conflicted: set[str] = dataclasses.field(default_factory=set)

    def find(self, key: str) -> StoredObject | None:
        found = self.objects.get(key)
        return found if found and found.deleted_at is None else None


def element(name: str, *children: object) -> str:
    return f"<{name}>{''.join(map(str, children))}</{name}>"


class Handler(StoreHandler):
    disable_nagle_algorithm = True
    switches: frozenset[str] = frozenset()
    buckets: dict[str, Bucket]
    lock = threading.Lock()
    ahead_seconds = 0.0

    def now(self) -> float:
        return time.time() + Handler.ahead_seconds

    def dispatch(self) -> None:
        url = urlsplit(self.path)
        self.query = dict(parse_qsl(url.query, keep_blank_values=True))
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "advance" in self.query:
            Handler.ahead_seconds += float(self.query["advance"])
            return self.answer(200)
        try:
            self.check_request()
            name, key = self.locate(unquote(url.path)[1:])
            if not name:
                return self.answer_xml("ListAllMyBucketsResult", element("Buckets"))
            if name not in self.buckets:
                code = "NoSuchKey" if "no-bucket-code" in self.switches else "NoSuchBucket"
                raise S3Error(404, code, "Not found")
            self.route(self.buckets[name], key)
        except S3Error as error:
            self.fail(*error.args)

    do_GET = do_PUT = do_POST = do_DELETE = dispatch

    def check_request(self) -> None:
        scope = re.search(r"Credential=[^/]*/\d+/([^/]*)/", self.headers.get("Authorization", ""))
        region = scope[1] if scope else ""
        if "region-auto" in self.switches and region not in ("auto", "us-east-1"):
            raise S3Error(400, "InvalidRegionName", f"The region name '{region}' is not valid. Must be one of: auto")
        if "region-garage" in self.switches and region != "garage":
            raise S3Error(400, "AuthorizationHeaderMalformed", f"unexpected scope: '{region}', expected: 'garage'")
        if "region-redirect" in self.switches and region != "eu-west-1":
            raise S3Error(301, "PermanentRedirect", "Use the endpoint of the bucket's region")
        if "rate-limit-403" in self.switches:
            raise S3Error(403, "RequestRateLimitExceeded", "Your account exceeded the limit for requests")
        checksum = next((name for name in self.headers if name.lower().startswith("x-amz-checksum-")), None)
        if checksum and "no-checksums" in self.switches:
            raise S3Error(501, "NotImplemented", f"Header '{checksum}' not implemented")
        if not checksum and self.command == "PUT" and "require-checksums" in self.switches:
            raise S3Error(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required")

    def locate(self, path: str) -> tuple[str, str]:
        """The bucket and the key."""
        host = self.headers.get("Host", "").split(":")[0]
        if host.endswith(f".{DOMAIN}") and "path-only" not in self.switches:
            return host.removesuffix(f".{DOMAIN}"), path
        if "virtual-only" in self.switches:
            raise S3Error(403, "SecondLevelDomainForbidden", "Please use virtual hosted style to access.")
        bucket, _, key = path.partition("/")
        return bucket, key

    def route(self, bucket: Bucket, key: str) -> None:
        if "uploads" in self.query or "uploadId" in self.query:
            self.multipart(bucket, key)
        elif self.command == "POST":
            self.delete_many(bucket)
        elif self.command == "PUT":
            self.put(bucket, key, self.body)
        elif self.command == "DELETE":
            self.delete(bucket, key)
            self.answer(204, headers=[("x-amz-delete-marker", "true")] if "delete-markers" in self.switches else [])
        elif not key:
            self.list_objects(bucket)
        elif found := bucket.find(key):
            headers = [("ETag", found.etag), ("Last-Modified", http_date(found.stored_at))]
            self.answer_part(found.content, self.headers.get("Range"), headers)
        elif "missing-403" in self.switches:
            raise S3Error(403, "AccessDenied", "Access Denied")
        else:
            raise S3Error(404, "NoSuchKey", "The specified key does not exist.")

    def answer_xml(self, root: str, *children: str) -> None:
        self.answer(200, element(root, *children).encode(), [("Content-Type", "application/xml")])

    def etag(self, content: bytes) -> str:
        digest = hashlib.md5(content, usedforsecurity=False).hexdigest()
        return digest[::-1] + "x" if "opaque-etags" in self.switches else f'"{digest}"'

    def limit_rate(self, bucket: Bucket, key: str) -> None:
        if "one-write-per-second" in self.switches and self.now() < bucket.written_at.get(key, 0) + 1:
            raise S3Error(429, "TooManyRequests", "Reduce your concurrent request rate for the same object.")

    def check_condition(self, bucket: Bucket, key: str) -> None:
        if "locked-objects" in self.switches and bucket.find(key):
            raise S3Error(403, "ObjectLockedByBucketPolicy", "The object is locked by the bucket policy.")
        if "If-None-Match" not in self.headers or "ignore-conditions" in self.switches:
            return
        if "conditions-501" in self.switches or (self.command == "POST" and "no-multipart-conditions" in self.switches):
            raise S3Error(501, "NotImplemented", "A header you provided implies functionality that is not implemented")
        if "conditions-400" in self.switches:
            raise S3Error(400, "InvalidArgument", "Unsupported header 'If-None-Match' received for this API call.")
        if "conflicts" in self.switches:
            bucket.conflicted ^= {key}
            if key in bucket.conflicted:
                raise S3Error(409, "ConditionalRequestConflict", "A conflicting operation is in progress")
        if bucket.find(key):
            raise S3Error(304 if "conditions-304" in self.switches else 412, "PreconditionFailed", "The object exists")

    def fail(self, status: int, code: str, message: str) -> None:
        if status == 304:
            self.answer(status)
        else:
            super().fail(status, code, message)

    def put(self, bucket: Bucket, key: str, content: bytes) -> None:
        stored = StoredObject(content, self.now(), self.etag(content))
        is_racy = "racy-conditions" in self.switches
        if is_racy:
            self.check_condition(bucket, key)
            time.sleep(0.1)
        with self.lock:
            self.limit_rate(bucket, key)
            if not is_racy:
                self.check_condition(bucket, key)
            bucket.objects[key], bucket.written_at[key] = stored, self.now()
            if "folder-objects" in self.switches:
                for slash in re.finditer("/", key):
                    bucket.objects.setdefault(key[: slash.end()], StoredObject(b"", self.now(), self.etag(b"")))
        if self.command == "PUT":
            self.answer(200, headers=[("ETag", stored.etag)])
        else:
            self.answer_xml("CompleteMultipartUploadResult", element("ETag", stored.etag))

    def delete(self, bucket: Bucket, key: str) -> None:
        with self.lock:
            self.limit_rate(bucket, key)
            if found := bucket.find(key):
                found.content, found.deleted_at = b"", self.now()
            elif "delete-404" in self.switches:
                raise S3Error(404, "NoSuchKey", "The specified key does not exist.")

    def delete_many(self, bucket: Bucket) -> None:
        if "no-bulk-delete" in self.switches:
            raise S3Error(501, "NotImplemented", "DeleteObjects is not implemented")
        keys = re.findall(r"<Key>(.*?)</Key>", self.body.decode())
        for key in keys:
            self.delete(bucket, key)
        self.answer_xml("DeleteResult", *(element("Deleted", element("Key", key)) for key in keys))

    def multipart(self, bucket: Bucket, key: str) -> None:
        if "uploads" in self.query:
            upload = secrets.token_hex(8)
            bucket.uploads[upload] = {}
            return self.answer_xml("InitiateMultipartUploadResult", element("UploadId", upload))
        upload = self.query["uploadId"]
        if upload not in bucket.uploads:
            raise S3Error(404, "NoSuchUpload", "The specified upload does not exist.")
        if self.command == "PUT":
            bucket.uploads[upload][int(self.query["partNumber"])] = self.body
            checksums = [(name, value) for name, value in self.headers.items() if name.startswith("x-amz-checksum-")]
            return self.answer(200, headers=[("ETag", self.etag(self.body)), *checksums])
        if self.command == "POST":
            parts = [part for _, part in sorted(bucket.uploads[upload].items())]
            sizes = {len(part) for part in parts[:-1]}
            if any(size < PART_BYTES_MIN for size in sizes):
                raise S3Error(400, "EntityTooSmall", "A part is smaller than the minimum")
            if "equal-parts" in self.switches and (len(sizes) > 1 or any(size < len(parts[-1]) for size in sizes)):
                raise S3Error(400, "InvalidPart", "All non-trailing parts must have the same length.")
            self.put(bucket, key, b"".join(parts))
        else:
            self.answer(204)
        del bucket.uploads[upload]

    def list_objects(self, bucket: Bucket) -> None:
        prefix, delimiter = self.query.get("prefix", ""), self.query.get("delimiter")
        lag = FOLDER_LAG_SECONDS if delimiter else LAG_SECONDS
        as_of = self.now() - (lag if "lagging-listings" in self.switches else 0)
        after = "" if self.switches & {"ignore-start-after", "list-v1"} else self.query.get("start-after", "")
        entries = {}
        for key, found in list(bucket.objects.items()):
            if not key.startswith(prefix) or key <= after or not found.stored_at <= as_of < (found.deleted_at or as_of + 1):
                continue
            if delimiter and delimiter in key[len(prefix) :]:
                folder = key[: key.index(delimiter, len(prefix)) + 1]
                entries[folder] = element("CommonPrefixes", element("Prefix", escape(folder)))
            else:
                at = datetime.datetime.fromtimestamp(found.stored_at, datetime.UTC).isoformat(timespec="milliseconds")
                fields = {"Key": escape(key), "Size": len(found.content), "LastModified": at, "ETag": found.etag}
                entries[key] = element("Contents", *(element(name, value) for name, value in fields.items()))
        is_reversed, token = "unordered" in self.switches, self.query.get("continuation-token")
        names = [name for name in sorted(entries, reverse=is_reversed) if not token or (name < token if is_reversed else name > token)]
        page = names[: 2 if "short-pages" in self.switches else 1000]
        # The client can't parse folders between objects.
        body = sorted((entries[name] for name in page), key=lambda entry: entry.startswith("<CommonPrefixes"))
        body.append(element("IsTruncated", str(page != names).lower()))
        if page != names:
            body.append(element("NextMarker" if "list-v1" in self.switches else "NextContinuationToken", escape(page[-1])))
        self.answer_xml("ListBucketResult", *body)


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--profile", choices=PROFILES, help="the switches of a store")
    for name, meaning in SWITCHES.items():
        parser.add_argument(f"--{name}", dest="switches", action="append_const", const=name, help=meaning)
    options = parser.parse_args(arguments)
    Handler.switches = frozenset([*(options.switches or ()), *PROFILES.get(options.profile, ())])
    Handler.buckets = {name: Bucket() for name in BUCKETS}
    serve(Handler)


if __name__ == "__main__":
    main(sys.argv[1:])
