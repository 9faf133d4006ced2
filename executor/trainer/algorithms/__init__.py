"""Built-in and user-defined advantage estimators and policy losses."""
