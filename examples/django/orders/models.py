"""The tables of the shop."""

from django.db import models


class Order(models.Model):
    total = models.DecimalField(max_digits=12, decimal_places=2)


class Invoice(models.Model):
    """`order_id` is not unique, so that an order billed twice would show."""

    order_id = models.BigIntegerField()
    total = models.DecimalField(max_digits=12, decimal_places=2)
