"""Create the shop's tables, the outbox and the inbox."""

import sqlalchemy as sa
from alembic import op

from outbox_pipeline.frameworks.alembic import create_inbox, create_outbox

revision = "0001"
down_revision = None


def upgrade() -> None:
    create_outbox("outbox.yaml")
    create_inbox()
    op.create_table(
        "orders",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("total", sa.Numeric, nullable=False),
    )
    op.create_table(
        "invoice",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("order_id", sa.Integer, nullable=False),
        sa.Column("total", sa.Numeric, nullable=False),
    )
