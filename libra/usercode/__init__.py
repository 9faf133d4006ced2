"""Loading, hashing and storing of user code: scheduling policies, rewards, environments, estimators and losses.

- `loading` and `classes` import code by name.
- `snapshot` captures loaded code, using `digest` to hash it, `pickling` to copy it to other processes, and `listing`
  to show it to people.
- `function_source` finds a function's text, and `declarations` takes a class apart. With them, `portable` writes
  pickles that every version of Python loads.
- `syntax`, `bytecode`, `lazy_imports` and `values` read syntax trees, instructions, globals and data for those.
- `edits` detects edits to loaded files. `reads` tracks the files that code opens, and `untracked` other inputs.
- `sources` hashes code that the main process never imports.
- `submitted` gives a queued job its files as they were at submission.
- `shadowing` stops a user's file from shadowing Libra's packages.
"""
