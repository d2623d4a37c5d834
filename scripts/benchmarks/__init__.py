"""The benchmark behind `make bench`. docs/explanation/performance.md describes its method.

Each part is a module with `GOALS` and `measure(bench)`. The default parts use only `outboxctl` and the public
imports, so that they can run the code of an earlier commit as well.
"""
