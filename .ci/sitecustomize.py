"""Makes garbage collections rare in every program that CI's tests start.

These programs run for seconds, and JAX keeps most objects that it creates. By default, they spend
about a seventh of their time in collections, several of which happen at exit.
"""

import atexit
import gc

gc.set_threshold(50_000, 20, 20)
atexit.register(gc.freeze)
