"""Three statements, two of them with lists of many lengths, in savepoints with unique names."""

from django.db import transaction

from .models import Document, add_documents, find_nearest


def run(rounds):
    for length in range(2, rounds + 2):
        with transaction.atomic():
            with transaction.atomic():
                documents = add_documents(length)
            Document.objects.in_bulk([each.pk for each in documents])
        find_nearest([1, length, 0])
