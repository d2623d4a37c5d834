"""Report what is wrong with a pipeline, its cause, how long until events are lost, and what to do next.

    sources/  -> Sample      the state of the servers and of the reconciliation at one moment
    history   -> Point       measurements from earlier samples, used to compute rates and durations
    facts     -> Facts       differences, rates and ages, computed once
    forecast  -> SecondsLeft when the slot will be invalidated or the disk will be full
    rules/    -> Finding     one function per fault, with the declaration of its verdict
    Assessor  -> Verdict     the finding that explains the others; its `step` goes from sample to verdict

The code that turns a sample into a verdict uses no clock and no I/O, so every verdict has a unit test.
"""
