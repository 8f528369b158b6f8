# The hooks run the pinned tools in .venv, which scripts/test creates. Enable them with `pre-commit install`.
repos:
  - repo: local
    hooks:
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
        files: \.py$
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types: [python]
        files: \.py$
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
      - id: import-linter
        name: import-linter
        entry: .venv/bin/lint-imports
        language: system
        types: [python]
        pass_filenames: false
      - id: lock-file
        name: constraints.txt agrees with setup.cfg
        entry: .venv/bin/pytest -q tests/unit/test_lock_file.py
        language: system
        files: ^(setup\.cfg|constraints\.txt)$
        pass_filenames: false
