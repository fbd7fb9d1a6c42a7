# The longer test suites and the benchmarks. Included by the Makefile, and described in
# docs/testing.md. `make help` lists the targets that have a ## comment.

RELEASE_PARTS := demo examples faults programs matrix test-workstation test-oldest test-newest test-cuda-older test-windows test-hosts test-slurm test-scale test-large-paths
.PHONY: test-release test-extras test-slow test-cuda test-gpu bench bench-gpu $(RELEASE_PARTS)

# ---- Test suites ------------------------------------------------------------------------------------

test-release: test-full $(RELEASE_PARTS) ## Run test-full, then test other versions, launchers, multiple nodes, SLURM, large jobs, Windows and the examples

test-cuda: .venv-cuda/installed ## Run the accelerator tests on emulated GPUs (needs Linux and a C++ compiler)
	OMP_NUM_THREADS=1 .venv-cuda/bin/python $(EMULATED) $(PYTEST) -m "$(ON_GPUS)$(AND_MARKERS)" $(ARGS)

test-gpu: .venv-gpu/installed ## Run the accelerator tests on the visible GPUs and report the software versions
	OMP_NUM_THREADS=1 .venv-gpu/bin/python -m pytest -q -rfE -m "accelerator and not emulator and not hosts and not scale" $(ARGS)

faults: .venv-cpu .venv-cuda/installed ## Run the fault-injection tests and print a report (ARGS=SIGKILL selects faults)
	$(WITHOUT_GPUS) $(BIN)/python -m tests.faults $(ARGS)
	.venv-cuda/bin/python $(EMULATED) -m tests.faults $(ARGS)

programs: .venv-cpu/test ## Check new random programs against single-process PyTorch (ARGS="500 --seed 7" sets the count and seed)
	OMP_NUM_THREADS=1 $(WITHOUT_GPUS) $(BIN)/python -m tests.support.programs $(ARGS)

test-extras: .venv-cpu
	OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -m "$(ON_CPUS) and not slow" $(if $(NAMED_PATHS),,$(EXTRAS)) $(ARGS)

test-slow: .venv-cpu
	OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -m "$(ON_CPUS) and slow" $(ARGS)

# Two of the examples need timm or diffusers, which aren't in .venv-cpu.
EXAMPLES := exchange_lightning exchange_fabric long_context dpo fields segmentation video \
	sequence waves forces experts experts_fsdp classes diloco gossip \
	losses accumulation biased_attention pipeline tiles stencils deploy validate
FIT_RETRIEVER := .venv-cuda/bin/python examples/embeddings.py fit --config examples/embeddings.yaml
examples: export OMP_NUM_THREADS = 1
examples: .venv-cuda/diffusers
	.venv-cuda/bin/torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 examples/exchange_torchrun.py
	.venv-cuda/bin/torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 examples/sft.py
	$(FIT_RETRIEVER) --trainer.devices 3 --trainer.max_steps 10
	$(FIT_RETRIEVER) --trainer.devices 2 --ckpt_path lightning_logs/embeddings/last.ckpt
	.venv-cuda/bin/python examples/pipeline.py --data-axis
	set -ex; for name in $(EXAMPLES); do .venv-cuda/bin/python examples/$$name.py; done

# For the sharded rules, this checks PyTorch's OpInfo database, its modules and 1,000 random programs.
matrix: python-before-3.15 .venv-cpu .venv-cpu/matrix .venv-mpi/installed .venv-cuda-older/third-party
	OMP_NUM_THREADS=1 MPI_BIN="$(CURDIR)/.venv-mpi/bin" $(BIN)/python -m pytest -m "(matrix or cell) and not accelerator and not third_party and not hosts" $(ARGS) $(OR_NONE_SELECTED)
	OMP_NUM_THREADS=1 .venv-cuda-older/bin/python -m pytest -m "third_party and not accelerator" $(ARGS) $(OR_NONE_SELECTED)
	OMP_NUM_THREADS=1 .venv-cuda-older/bin/python $(EMULATED) -m pytest -m "(matrix or cell) and accelerator and not hosts" $(ARGS) $(OR_NONE_SELECTED)

# These tests run one at a time, because load on the machine would add to the emulated network latency.
test-hosts: .venv-cpu .venv-cuda/installed
	@$(BIN)/python -m tests.support.hosts
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m "hosts and not accelerator$(AND_MARKERS)" $(or $(ARGS),tests/hosts) $(OR_NONE_SELECTED)
	OMP_NUM_THREADS=1 .venv-cuda/bin/python $(EMULATED) -m pytest -m "hosts and accelerator$(AND_MARKERS)" $(or $(ARGS),tests/hosts) $(OR_NONE_SELECTED)

# The first command downloads SLURM and checks that it starts. If it can't run here, it explains why.
test-slurm: .venv-cpu/submitit
	@$(BIN)/python -m tests.support.slurm
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m "slurm and not accelerator" $(if $(NAMED_PATHS),,tests/slurm) $(ARGS)

# With LARGE_JOB=1, 3 to 5 ranks take the code paths of a large job. MARKERS="not slow" runs a sample.
LARGE_PATHS := tests/faults/test_faults.py tests/engine/autograd/test_random_programs.py
test-large-paths: export LARGE_JOB = 1
test-large-paths: .venv-cpu .venv-cuda/installed
	OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -m "$(ON_CPUS)$(AND_MARKERS)" $(LARGE_PATHS) $(ARGS) $(OR_NONE_SELECTED)
	OMP_NUM_THREADS=1 .venv-cuda/bin/python $(EMULATED) $(PYTEST) -m "$(ON_GPUS)$(AND_MARKERS)" $(LARGE_PATHS) $(ARGS) $(OR_NONE_SELECTED)

# These tests run one at a time, because each job has up to 128 processes. Without root, only the
# single-node jobs run, and pytest lists the others as skipped. To run slow cases, pass their file in ARGS.
SCALE := scale$(if $(NAMED_PATHS),, and not slow)
test-scale: .venv-cpu .venv-cuda/installed
	OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m "$(SCALE) and not accelerator" $(if $(NAMED_PATHS),,tests/scale) $(ARGS) $(OR_NONE_SELECTED)
	OMP_NUM_THREADS=1 .venv-cuda/bin/python $(EMULATED) -m pytest -m "$(SCALE) and accelerator" $(if $(NAMED_PATHS),,tests/scale) $(ARGS) $(OR_NONE_SELECTED)

# Runs `make test` with emulated GPUs visible, to check that the CPU tests don't touch them.
test-workstation: .venv-cuda/installed
	OMP_NUM_THREADS=1 .venv-cuda/bin/python $(EMULATED) $(PYTEST) $(TEST_SELECTION) $(ARGS)

# Covers the README's scripts, three failure scenarios, job shutdown and some single-process tests.
# It isn't in .ci/run, because Wine is slow on a busy machine.
WINDOWS_SAMPLE := tests/project/test_without_fork.py tests/network/transports/test_tcp.py \
	tests/engine/test_end_of_job.py tests/engine/test_exit.py tests/operations/test_halo.py tests/runtime tests/testing
test-windows:
	bash .ci/wine $(or $(ARGS),test -n 0 $(WINDOWS_SAMPLE))

test-oldest: .venv-oldest/installed
	OMP_NUM_THREADS=1 .venv-oldest/bin/python $(PYTEST) $(ARGS)
ifeq ($(ARGS),)
	LARGE_JOB=1 OMP_NUM_THREADS=1 .venv-oldest/bin/python $(PYTEST) $(LARGE_PATHS)
endif

test-cuda-older: .venv-cuda-older/installed
	OMP_NUM_THREADS=1 .venv-cuda-older/bin/python $(EMULATED) $(PYTEST) -m "$(ON_GPUS)$(AND_MARKERS)" $(ARGS)

# test-cuda already runs the accelerator tests in this environment.
test-newest: .venv-cuda/installed
	OMP_NUM_THREADS=1 .venv-cuda/bin/python $(PYTEST) $(ARGS)

# ---- Benchmarks -------------------------------------------------------------------------------------

# The "host" suite runs under the CUDA emulator. All other suites run on CPUs.
HOST_SUITE := $(filter host,$(ARGS))
CPU_SUITES := $(filter-out host,$(ARGS))
BENCH_PYTHON := $(firstword $(wildcard .venv-mpi/bin/python) $(BIN)/python)
bench: .venv-cpu/open-clip $(wildcard .venv-mpi/installed) $(if $(HOST_SUITE),.venv-cuda/installed) ## Run the benchmarks and update benchmarks/README.md (ARGS=losses selects suites)
ifneq ($(strip $(ARGS)),host)
	$(WITHOUT_GPUS) $(BENCH_PYTHON) -m benchmarks $(CPU_SUITES)
endif
ifneq ($(HOST_SUITE),)
	OMP_NUM_THREADS=1 .venv-cuda/bin/python $(EMULATED) -m benchmarks host
endif

bench-gpu: .venv-gpu/open-clip ## Run the timed benchmarks on the visible GPUs and write gpu_report.md
	.venv-gpu/bin/python -m benchmarks --gpu-report gpu_report.md $(ARGS)
