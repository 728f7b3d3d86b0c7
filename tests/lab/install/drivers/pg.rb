# Ruby, pg: kbpg uri --show-password | ruby pg.rb. What it does: rows.py.
require 'json'
require 'pg'

uri = $stdin.read.strip
seconds = ARGV[0] == '--seconds' ? ARGV[1].to_f : 0
now = -> { Process.clock_gettime(Process::CLOCK_MONOTONIC) }
db = PG.connect(uri)
read = ARGV[-1] == '--read'
write = read ? 'select $1::int' : 'insert into rows_ruby values ($1) returning n'
db.exec('create table if not exists rows_ruby (n int)') unless read

db.send_query('select pg_sleep(20)')
sleep 0.5
db.cancel
cancelled = begin
  db.get_last_result
  false
rescue PG::QueryCanceled
  true
end

$stdout.sync = true
puts 'ready'
written, errors, longest, stop = 0, 0, 0, now.call + seconds
prepared = false
while written < 2 || now.call < stop
  started = now.call
  begin
    db ||= PG.connect(uri)
    db.prepare('write', write) unless prepared
    prepared = true
    raise 'another row' unless db.exec_prepared('write', [written]).getvalue(0, 0).to_i == written
  rescue PG::Error => e
    warn e.message
    errors += 1
    db&.close unless db&.finished?
    db, prepared = nil, false
    sleep 0.05
    retry
  end
  written += 1
  longest = [longest, now.call - started].max
  sleep 0.05
end
puts JSON.generate(written:, errors:, longest: longest.round(3), cancelled:)
