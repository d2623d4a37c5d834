"""The URLs of the service."""

from django.urls import path

from orders import views

urlpatterns = [path("orders", views.place_order), path("invoices", views.list_invoices)]
