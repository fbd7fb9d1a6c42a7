# `make demo` and `make test` work on a fresh machine: all that they need is python3 (>= 3.10), and
# each makes .venv first.

PYTHON ?= python3
BIN := .venv/bin
unexport PYTHONDONTWRITEBYTECODE # where it is set, each of many processes would compile torch anew

.PHONY: help .venv demo examples test matrix faults lint docs bench

help: ## Say what can be made
	@awk -F ':.*## ' '/^[.a-z-]+:.*## / { printf "make %-12s  %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.venv: .venv/installed ## Make the virtual environment, or bring it up to date

.venv/installed: pyproject.toml constraints.txt
	$(PYTHON) -m venv .venv
	$(BIN)/python -m pip install --no-compile -c constraints.txt -e '.[dev]'
	touch $@

demo: .venv ## Train the same model in Lightning, Fabric and torchrun (RANKS=2, PRECISION=64)
	$(BIN)/python -m examples.demo

EXAMPLES := siglip long_context fields sequence gossip
examples: .venv ## Run the five examples; each compares itself with one process and leaves a picture
	export OMP_NUM_THREADS=1 && for name in $(EXAMPLES); do $(BIN)/python examples/$$name.py || exit 1; done

test: .venv ## Run the tests on two cores (ARGS="-k ring" runs some of them)
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -n 3 --dist loadgroup $(ARGS)

.venv/matrix: .venv/installed
	$(BIN)/python -m pip install -c constraints.txt -e '.[matrix]'
	$(BIN)/python -m pip install -c constraints.txt --no-deps open-clip-torch  # its losses alone
	touch $@

# MPI apart: Lightning asks mpi4py for ranks, which starts MPI in every process that has a Trainer.
# All else is that of .venv, found through a .pth file.
PURELIB := import sysconfig; print(sysconfig.get_path("purelib"))
.venv-mpi/installed: .venv/installed
	$(PYTHON) -m venv --without-pip .venv-mpi
	$(BIN)/python -c '$(PURELIB)' > "$$(.venv-mpi/bin/python -c '$(PURELIB)')/dependencies.pth"
	$(BIN)/python -m pip --python .venv-mpi/bin/python install -c constraints.txt -e '.[mpi]'
	touch $@

matrix: .venv .venv/matrix .venv-mpi/installed ## Run every cell of the runtime matrix, docs/where_it_runs.md, slow ones too (ARGS="-k elastic": some of them)
	MPI_BIN=$(CURDIR)/.venv-mpi/bin $(BIN)/python -m pytest tests/matrix tests/nn/test_losses.py -m "matrix or not matrix" $(ARGS)

faults: .venv ## Play every fault that is looked after, and print what came of it (ARGS=SIGKILL: some of them)
	$(BIN)/python -m tests.faults $(ARGS)

lint: .venv ## Check style, types and the direction of imports
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy --strict
	$(BIN)/lint-imports

docs: .venv ## Build the documentation: docs/_build/index.html
	$(BIN)/python -m sphinx -W --keep-going -q docs docs/_build

bench: .venv ## Compare the speed with that of usual code, and MPI if `make matrix` has installed it
	$(firstword $(wildcard .venv-mpi/bin/python) $(BIN)/python) -m benchmarks
