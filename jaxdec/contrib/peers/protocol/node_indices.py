"""Gives each live peer a node index of its own, and a returning peer the one that it had."""

import asyncio
import itertools

from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.options import Options
from jaxdec.contrib.peers.protocol.records import IndexClaim

SILENCE_SECONDS = 4.0  # A lease that is not renewed for this long is that of a crashed machine.


async def take(documents: Documents, options: Options, peer: str) -> int:
    """Returns the index that the options ask for, or the former one, or the lowest free one.

    The caller must have a lease. A former index is given back only if no live peer has it, because
    cloned machines have the same host name and workdir.
    """
    while True:
        found, revision = await documents.read(tuple[IndexClaim, ...], "seats")
        claims = found or ()
        leases = {x.peer: x for x in await documents.leases() if x.peer != peer}
        # A peer whose lease shows no index yet holds the one that it has claimed.
        holders = {claim.node: claim.peer for claim in claims if claim.peer in leases}
        holders |= {x.node: x.peer for x in leases.values() if x.has_node}
        former = [claim.node for claim in claims if claim.place == (options.place or "")]
        former = former if options.former_node is None else [options.former_node]
        if options.node is None and former and all(node in holders for node in former):
            await asyncio.sleep(SILENCE_SECONDS)
            for node in former:
                if await documents.lease(holders[node]) in (None, leases[holders[node]]):
                    del holders[node]
        free = (node for node in itertools.chain(former, itertools.count()) if node not in holders)
        node = next(free) if options.node is None else options.node
        others = [claim for claim in claims if claim.node != node and claim.peer != peer]
        if await documents.write(
            "seats", [*others, IndexClaim(node, peer, options.place)], revision
        ):
            return node
