from django.db import models
from pgvector.django import HnswIndex, L2Distance, VectorField


class Document(models.Model):
    title = models.TextField()
    embedding = VectorField(dimensions=3)

    class Meta:
        indexes = (HnswIndex(name="nearest", fields=["embedding"], opclasses=["vector_l2_ops"]),)


def add_documents(count):
    return Document.objects.bulk_create(
        Document(title=f"Chapter {n}", embedding=[n, count, 0]) for n in range(count)
    )


def find_nearest(embedding):
    return Document.objects.order_by(L2Distance("embedding", embedding)).first()
