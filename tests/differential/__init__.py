"""Runs generated Compose projects and commands on Docker and on a cluster, and compares the results.

| Job | Modules |
| --- | --- |
| Generate a case | `case`, `randomness`, `generate_project`, `generate_steps`, `generate_scripts` |
| Start the two sides | `processes`, `hosts`, `image`, `dockerd`, `name_server`, `cluster` |
| Run a case on one side | `runner`, `observation`, `normalization` |
| Judge the results | `comparison`, `declared`, `shrinking`, `report` |
| Store Docker's answers | `answers` |

An *answer* is the observation after one step. `tools/test-differential --help` lists the options.
"""
