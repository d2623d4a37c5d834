"""The Django app: add "outbox_pipeline.frameworks.django" to INSTALLED_APPS (docs/how-to/start/django.md)."""
