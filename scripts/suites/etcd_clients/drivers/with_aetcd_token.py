"""aetcd authenticates once, and never again. Arguments: the token's TTL in seconds, the password of `app`, and the members' URLs."""

import asyncio
import sys
import time
from urllib.parse import urlsplit

import aetcd  # type: ignore[import-not-found]

TTL_SECONDS, PASSWORD, URLS = int(sys.argv[1]), sys.argv[2], sys.argv[3:]


async def outlive_token(url: str, writes: bool) -> None:
    address = urlsplit(url)
    async with aetcd.Client(address.hostname, address.port, username="app", password=PASSWORD) as client:
        deadline = time.monotonic() + 3 * TTL_SECONDS
        while time.monotonic() < deadline:
            await (client.put(b"app/key", b"x") if writes else client.get(b"app/key"))
            await asyncio.sleep(0.5)
        await client.put(b"app/key", b"last")
        # Polling would extend the token.
        await asyncio.sleep(3 * TTL_SECONDS)
        try:
            await client.get(b"app/key")
        except aetcd.ClientError as error:
            assert "invalid auth token" in str(error), error
        else:
            raise AssertionError(f"an idle token has not expired at {url}")


async def main() -> None:
    await asyncio.gather(*(outlive_token(url, writes) for url in URLS for writes in (False, True)))


asyncio.run(main())
