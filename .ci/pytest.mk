# How we run pytest, and which tests ARGS and MARKERS select. Included by the Makefile.

PYTEST := -m pytest -n logical --maxprocesses 4 --dist loadgroup
EMULATED := -m tests.support.cuda_emulator python
# Not needed for the demo or for pytest with "not accelerator", since they already hide the GPUs.
WITHOUT_GPUS := CUDA_VISIBLE_DEVICES=-1
# If a target runs pytest more than once, ARGS might not match any tests in one of the runs.
# Don't treat that (exit code 5) as a failure.
OR_NONE_SELECTED = $(if $(ARGS),|| test $$? = 5)

ON_CPUS := not matrix and not accelerator and not hosts and not slurm and not scale
ON_GPUS := accelerator and not matrix and not hosts and not scale
# MARKERS="not slow" limits test-cuda, test-hosts or the tests selected by ARGS to the pre-merge sample.
AND_MARKERS := $(if $(MARKERS), and ($(MARKERS)))
# These tests need large libraries such as transformers, or are slow to start. The pre-merge checks
# run them, but a plain `make test` doesn't.
EXTRAS := tests/docs/extras tests/integration tests/parallel tests/faults/test_faults.py
# If ARGS selects tests with a path, -k or --lf, `make test` runs them even if they're marked as slow.
NAMED_PATHS := $(filter tests% ./tests% $(CURDIR)/tests%,$(subst ',,$(ARGS)))
ifeq ($(NAMED_PATHS)$(filter -k% --lf,$(ARGS)),)
TEST_ENVIRONMENT := .venv-cpu/test
TEST_SELECTION := -m "$(ON_CPUS) and not slow" $(addprefix --ignore=,$(EXTRAS) tests/accelerator tests/hosts tests/scale tests/slurm)
else
TEST_ENVIRONMENT := .venv-cpu
TEST_SELECTION := -m "$(ON_CPUS)$(AND_MARKERS)"
endif
