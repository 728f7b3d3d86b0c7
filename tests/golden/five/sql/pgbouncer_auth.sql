-- Creates the function for PgBouncer's auth_query. Run as superuser in the database postgres, in one transaction; it
-- is idempotent. The role pgbouncer_auth must exist. Drift is detected in pg_proc (prosrc, which equals the rendered
-- pgbouncer_user_lookup.body.sql, prosecdef, proconfig, proowner, proacl) and the schema's nspowner and nspacl.
CREATE SCHEMA IF NOT EXISTS pgbouncer;
ALTER SCHEMA pgbouncer OWNER TO "dba";
REVOKE ALL ON SCHEMA pgbouncer FROM PUBLIC;
GRANT USAGE ON SCHEMA pgbouncer TO pgbouncer_auth;
-- CREATE OR REPLACE would reject a different result type, and would keep unwanted privileges
DROP FUNCTION IF EXISTS pgbouncer.user_lookup(pg_catalog.text), pgbouncer.user_lookup(pg_catalog.text, boolean);
CREATE FUNCTION pgbouncer.user_lookup(
    i_username pg_catalog.text, i_in_userlist boolean DEFAULT false, OUT uname pg_catalog.text, OUT phash pg_catalog.text)
  RETURNS SETOF record
  LANGUAGE sql STABLE SECURITY DEFINER
  SET search_path = pg_catalog, pg_temp
AS $kbpg$
  SELECT r.rolname::pg_catalog.text, r.rolpassword
    FROM pg_catalog.pg_authid AS r
   WHERE r.rolname OPERATOR(pg_catalog.=) i_username::pg_catalog.name
     AND r.rolcanlogin
     AND (r.rolvaliduntil IS NULL OR r.rolvaliduntil OPERATOR(pg_catalog.>) pg_catalog.now())
     AND r.rolpassword LIKE 'SCRAM-SHA-256$%'
     AND NOT (r.rolsuper OR r.rolreplication)
$kbpg$;
ALTER FUNCTION pgbouncer.user_lookup(pg_catalog.text, boolean) OWNER TO "dba";
REVOKE ALL ON FUNCTION pgbouncer.user_lookup(pg_catalog.text, boolean) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgbouncer.user_lookup(pg_catalog.text, boolean) TO pgbouncer_auth;
