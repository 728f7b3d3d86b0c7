from django.contrib.postgres.operations import TrigramExtension
from django.db import migrations, models
from pgvector.django import HnswIndex, VectorExtension, VectorField


class Migration(migrations.Migration):
    operations = (
        VectorExtension(),
        TrigramExtension(),
        migrations.CreateModel(
            "Document",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("title", models.TextField()),
                ("embedding", VectorField(dimensions=3)),
            ],
        ),
        migrations.AddIndex(
            "Document", HnswIndex(name="nearest", fields=["embedding"], opclasses=["vector_l2_ops"])
        ),
    )
