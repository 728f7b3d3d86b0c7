from django.test import TestCase, TransactionTestCase

from .models import Document, add_documents, find_nearest


class SearchTests(TestCase):
    def test_nearest_neighbor(self):
        add_documents(5)
        assert find_nearest([2.1, 5, 0]).title == "Chapter 2"

    def test_similar_title(self):
        add_documents(1)
        assert Document.objects.filter(title__trigram_similar="Chaptre 0").exists()


class ExportTests(TransactionTestCase):
    def test_iteration_outside_a_transaction(self):
        add_documents(30)
        assert len(list(Document.objects.iterator(chunk_size=7))) == 30
