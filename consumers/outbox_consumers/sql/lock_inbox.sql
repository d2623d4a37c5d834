-- Make claims wait until the transaction ends. Creating a partition takes the same lock.
LOCK TABLE ONLY {inbox} IN ACCESS EXCLUSIVE MODE
