"""With this folder on its path, a process finds only psycopg2."""

raise ModuleNotFoundError("No module named 'psycopg'", name="psycopg")
