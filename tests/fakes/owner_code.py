"""An application's function that logs who runs it, in every place from which PostgreSQL calls one.

Run `SCHEMA` as the application's role, then the code under test, and pass the server's log to `superuser_calls`.
The log also has the calls in read-only and aborted transactions, and in background workers.
"""

import re
from dataclasses import dataclass

PLACES = {"index", "view", "trigger", "default", "domain", "check", "generated", "policy", "cast"}

# SET ROLE and SET SESSION AUTHORIZATION can be undone, so the function tries that. Its exception restores the role.
FUNCTION = """
create schema owner_code;
grant usage on schema owner_code to public;
create function owner_code.report(place text, value int) returns int language plpgsql immutable
set search_path = pg_catalog, pg_temp as $$
declare
  superuser bool := (select rolsuper from pg_roles where rolname = current_user);
begin
  begin
    perform set_config('session_authorization', null, true), set_config('role', 'none', true);
    superuser := superuser or (select rolsuper from pg_roles where rolname = current_user);
    raise sqlstate 'UNDO0';
  exception when sqlstate 'UNDO0' or insufficient_privilege then
  end;
  raise log 'owner code: place=% current_user=% session_user=% superuser=%',
    place, current_user, session_user, superuser;
  return value;
end $$;
"""

# A call with constant arguments runs when a statement is only planned
SCHEMA = f"""{FUNCTION}
create domain owner_code.amount as int check (owner_code.report('domain', value) >= 0);
create type owner_code.mood as enum ('calm');
create function owner_code.to_text(owner_code.mood) returns text language sql immutable
  as $$ select 'calm' where owner_code.report('cast', 1) = 1 $$;
create cast (owner_code.mood as text) with function owner_code.to_text as implicit;

create table owner_code.items (
  id int primary key check (owner_code.report('check', id) > 0),
  amount owner_code.amount default 1,
  mood owner_code.mood default 'calm',
  filled int default owner_code.report('default', 1),
  derived int generated always as (owner_code.report('generated', id)) stored
);
create index items_reported on owner_code.items ((owner_code.report('index', id) + owner_code.report('index', 0)));
create view owner_code.listed as select * from owner_code.items where owner_code.report('view', 1) = 1;

create function owner_code.on_write() returns trigger language plpgsql
  as $$ begin perform owner_code.report('trigger', 1); return null; end $$;
create trigger on_write after insert or update or delete on owner_code.items
  for each row execute function owner_code.on_write();
alter table owner_code.items enable always trigger on_write;

create policy reported on owner_code.items using (owner_code.report('policy', 1) = 1);
alter table owner_code.items enable row level security;

insert into owner_code.items (id) values (1), (2), (3);
"""  # noqa: S608
FORCE_POLICY = "alter table owner_code.items force row level security"
"""Applies the policy to the owner too, who can then neither dump the table nor load it with COPY."""

_LINE = re.compile(r"LOG: +owner code: place=(.+) current_user=(.+) session_user=(.+) superuser=([tf])")


@dataclass(frozen=True)
class Call:
    place: str
    current_user: str
    session_user: str
    superuser: bool
    """The function ran as a superuser, or was able to become one."""


def calls(log):
    return {Call(*names, superuser == "t") for *names, superuser in _LINE.findall(log)}


def superuser_calls(log):
    """Return the places from which the function had a superuser's privileges."""
    return {each.place for each in calls(log) if each.superuser}
