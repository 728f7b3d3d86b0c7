# Perl, DBI with DBD::Pg: kbpg uri --format perl --show-password | perl dbi.pl. What it does: rows.py.
use strict;
use warnings;
use DBI;
use DBD::Pg ':async';
use Time::HiRes qw(sleep time);

my $line = do { local $/; <STDIN> };
my $seconds = ($ARGV[0] // '') eq '--seconds' ? $ARGV[1] : 0;
my $connect = sub { my $db = eval $line or die $@; $db->{PrintError} = 0; $db };
my $db = $connect->();
my $read = @ARGV && $ARGV[-1] eq '--read';
my $write = $read ? 'select ?::int' : 'insert into rows_perl values (?) returning n';
$db->do('create table if not exists rows_perl (n int)') unless $read;

$db->do('select pg_sleep(20)', {pg_async => PG_ASYNC});
sleep 0.5;
my $cancelled = $db->pg_cancel ? 'true' : 'false';

$| = 1;
print "ready\n";
my ($written, $errors, $longest, $end) = (0, 0, 0, time + $seconds);
while ($written < 2 || time < $end) {
    my $started = time;
    until (eval { $db //= $connect->(); $db->selectrow_array($write, undef, $written) == $written }) {
        warn $@;
        $errors++;
        undef $db;
        sleep 0.05;
    }
    $written++;
    $longest = time - $started if time - $started > $longest;
    sleep 0.05;
}
printf qq({"written": %d, "errors": %d, "longest": %.3f, "cancelled": %s}\n), $written, $errors, $longest, $cancelled;
