"""Follow advice on a local server."""


def summarize(report):
    assert not report.failed_databases
    assert not [each.text for each in report.notes if each.text.startswith("could not check")]
    return [(each.kind, each.object) for each in report.items]


def run_statements(server, statements):
    with server.connect("admin") as connection:
        for statement in statements:
            connection.execute(statement)
        connection.execute("select pg_stat_force_next_flush()")


def follow(server, report):
    for item in report.items:
        run_statements(server, item.sql)
