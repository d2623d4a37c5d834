"""The HTTP API."""

from django import forms
from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse
from django.views.decorators.http import require_GET, require_POST

from orders.events import OrderPlaced
from orders.models import Invoice, Order
from outbox_pipeline import outbox


class OrderForm(forms.Form):
    total = forms.DecimalField(min_value=0, max_digits=12, decimal_places=2)


@require_POST
def place_order(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():
        order = Order.objects.create(total=form.cleaned_data["total"])
        placed = OrderPlaced(order_id=order.pk, total=order.total)
        outbox.add(connection, placed, aggregate_type="order", aggregate_id=order.pk)
    return JsonResponse({"id": order.pk}, status=201)


@require_GET
def list_invoices(request: HttpRequest) -> JsonResponse:
    return JsonResponse(list(Invoice.objects.order_by("id").values("order_id", "total")), safe=False)
