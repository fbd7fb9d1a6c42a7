"""Generates random multi-rank programs and checks them against single-process PyTorch.

``program``     describes a program and prints it
``operations``  defines each operation's arguments, call and reference
``grid``        computes the neighbors without using the library
``choices``     makes the random decisions in a way that Hypothesis can shrink
``generate``    generates programs
``local``       provides the per-rank arithmetic that both interpreters use
``reference``   interprets a program with plain PyTorch in a single process
``ranks``       interprets a program with the library on one rank
``oracle``      compares the two interpreters' results
``search``      runs many programs and shrinks the first failure
``__main__``    runs the search from the command line

A program that stays within the library's limits must give exact results with no warnings. A program
that violates a limit must either be exact or produce an error or warning, except for the cases in
``oracle.SILENT``, which ``docs/wrong_results.md`` documents. A correct program may only raise an
error if a gradient skips a function's one-way send, since that looks like a pipeline.

A repeated call must behave like the first, and every result and gradient must own its memory. Half
of the programs therefore repeat their calls with one thing changed. In real processes, one rank
also lags behind to expose reused send buffers, which the simulator hides by copying immediately.

Run ``make programs`` to generate new programs.
"""
