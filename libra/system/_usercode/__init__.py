"""The one path of users' code: a policy, a reward, an environment, an estimator or a loss.

`loading` and `classes` find it by name. `snapshot` captures it as it is loaded: `digest` walks it with the values
that it reads, and `pickling` copies those for another process. `edits` notices that a loaded file was edited, and
`reads` finds the files that the code opens. `sources` and `submitted` serve code that the driver never loads,
and `shadowing` keeps a file of the user from replacing Libra.
"""
