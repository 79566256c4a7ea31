"""Runs `jaxdec check` under its earlier name: python -m experiments.launch.pod_check FLAGS."""

from jaxdec.tools.check import Check, Exchange, check, links, main, slow_links, sources, start

__all__ = ["Check", "Exchange", "check", "links", "main", "slow_links", "sources"]

if __name__ == "__main__":
    start()
