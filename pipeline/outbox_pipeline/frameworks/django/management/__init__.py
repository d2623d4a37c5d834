"""What the Django app adds to manage.py."""
