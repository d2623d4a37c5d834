"""The URLs of the service."""

from django.contrib import admin
from django.urls import path

from orders import views

urlpatterns = [
    path("orders", views.place_order),
    path("invoices", views.list_invoices),
    path("admin/", admin.site.urls),
]
