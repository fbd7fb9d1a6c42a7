"""Random programs of several ranks, checked against plain PyTorch in a single process.

``program``     describes a program, and prints it.
``operations``  has an entry for each operation: its arguments, its call and its reference.
``grid``        says who the neighbors are, without the library.
``choices``     makes the random decisions, so that Hypothesis can shrink them.
``generate``    generates programs.
``local``       has the arithmetic of a single rank, which both interpreters use.
``reference``   interprets a program with plain torch in one process.
``ranks``       interprets a program with the library on one rank.
``oracle``      compares the two.
``search``      runs many programs, and shrinks the first failure.

A program within the library's limits must be exact, and must not warn. A program that breaks a
limit must be exact or loud, except for ``oracle.SILENT``. ``make programs`` generates new ones.
"""
