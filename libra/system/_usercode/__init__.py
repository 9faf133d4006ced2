"""Loading, hashing and pickling of user code: policies, rewards, environments, estimators and losses.

`loading` and `classes` import code by name. `snapshot` captures it as loaded: `digest` hashes it with the
values that it reads, and `pickling` serializes both for another process. `edits` detects edits to loaded
files, and `reads` tracks the files that the code opens. `sources` and `submitted` handle code that the driver
never loads, and `shadowing` stops a user's file from shadowing Libra's packages.
"""
