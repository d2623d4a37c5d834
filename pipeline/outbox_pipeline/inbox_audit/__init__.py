"""Find out which events a consumer has applied, for `audit --inbox`, `inbox status` and `trace`."""
