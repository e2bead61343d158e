# `pre-commit install` makes git run these hooks. They use the tools of `scripts/setup --lint`, and download nothing.
repos:
  - repo: local
    hooks:
      - id: lint
        name: clang-format, codespell, shellcheck, ruff, mypy
        entry: scripts/lint --fix --only clang-format --only codespell --only shellcheck --only ruff --only mypy
        language: system
        types: [text]
        require_serial: true
      - id: compile
        name: sources compile alone, clang-tidy
        entry: scripts/lint --only compile --only clang-tidy
        language: system
        files: \.(cpp|hpp|inl)$
        require_serial: true
