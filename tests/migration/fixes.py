"""Remove from a database what the check for obstacles names, and nothing else."""

_SET_LOGGED = """do $$ begin execute (
with unlogged as (select oid::regclass from pg_class where relkind = 'r' and relpersistence = 'u'),
     keys as (select * from pg_constraint where confrelid in (table unlogged))
select concat(
  (select string_agg(format('alter table %s drop constraint %I;', conrelid::regclass, conname), '') from keys),
  (select string_agg(format('alter table %s set logged;', oid), '') from unlogged),
  (select string_agg(format('alter table %s add constraint %I %s;', conrelid::regclass, conname,
                            pg_get_constraintdef(oid)), '') from keys))); end $$"""
_FIXES = {
    "column-order": "drop table if exists {} cascade",
    "forced-row-security": "alter table {} no force row level security",
    "generated-key": "drop table if exists {} cascade",
    "foreign-servers": "drop server if exists {} cascade",
    "foreign-data-wrappers": "drop foreign data wrapper {} cascade",
    "inherited-not-null": "drop table if exists {table} cascade",
    "invalid-indexes": "drop index if exists {}",
    "event-triggers": "drop event trigger {}",
    "large-objects": "select lo_unlink(oid) from pg_largeobject_metadata",
    "library-missing": "drop routine if exists {} cascade",
    "no-key": "drop table if exists {} cascade",
    "operator-families": "{}",
    "public-create": "revoke create on schema {} from public",
    "reg-columns": "alter table {table} drop {column} cascade",
    "replica-triggers": "alter table {on} enable trigger {trigger}",
    "search-path": "alter function {} set search_path = public",
    "system-privileges": "revoke all on {0} from current_user; grant all on {0} to current_user",
    "unlogged-tables": _SET_LOGGED,
}


NOT_EXACT = ("column-order", "event-triggers", "invalid-indexes", "public-create", "system-privileges")
"""Notes about objects that pg_dump shows differently afterwards."""


def remove_obstacles(check, execute):
    """`check` returns the objects by obstacle. One fix can take others' objects with it, so it is run again."""
    before = None
    while found := check():
        assert found != before, "the fixes had no effect"
        before = found
        for kind, objects in sorted(found.items(), key=lambda each: _FIXES.get(each[0], "")):
            print(f"refused, {kind} ({len(objects)}): {', '.join(objects)}")
            for name in objects:
                table, _, column = name.rpartition(".")
                trigger, _, on = name.partition(" on ")
                execute(_FIXES[kind].format(name, table=table, column=column, trigger=trigger, on=on))
