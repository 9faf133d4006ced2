"""Loading, hashing and pickling of user code: scheduling policies, rewards, environments, estimators and losses.

- `loading` and `classes` import code by name.
- `snapshot` captures loaded code, using `digest` to hash it and `pickling` to copy it to other processes.
- `edits` detects edits to loaded files. `reads` tracks the files that code opens, and `untracked` other inputs.
- `sources` hashes code that the main process never imports.
- `submitted` gives a queued job its files as they were at submission.
- `shadowing` stops a user's file from shadowing Libra's packages.
"""
