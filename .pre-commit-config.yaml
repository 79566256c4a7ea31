# The hook runs the Makefile's target, so it uses the same pinned tools as CI.
repos:
  - repo: local
    hooks:
      - id: lint
        name: ruff, mypy and import-linter
        entry: make lint
        language: system
        types_or: [python, jupyter, markdown, toml]
        pass_filenames: false
