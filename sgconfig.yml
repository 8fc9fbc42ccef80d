# Rules for ast-grep, which scripts/lint runs.
ruleDirs: [scripts/lints]
