<?php
// PHP, PDO: kbpg uri --format php --show-password | php pdo.php. What it does: rows.py. PDO cancels nothing itself:
// PostgreSQL does, at statement_timeout.
$line = trim(stream_get_contents(STDIN));
$seconds = ($argv[1] ?? '') === '--seconds' ? (float) $argv[2] : 0;
$db = eval("return $line;");
$read = end($argv) === '--read';
$write = $read ? 'select ?::int' : 'insert into rows_php values (?) returning n';
if (!$read) {
    $db->exec('create table if not exists rows_php (n int)');
}
$cancelled = false;
try {
    $db->beginTransaction();
    $db->exec("set local statement_timeout = '500ms'");
    $db->query('select pg_sleep(20)');
} catch (PDOException $error) {
    $cancelled = $error->getCode() === '57014';
}
$db->rollBack();
echo "ready\n";
[$written, $errors, $longest, $end] = [0, 0, 0, microtime(true) + $seconds];
while ($written < 2 || microtime(true) < $end) {
    $started = microtime(true);
    while (true) {
        try {
            $db ??= eval("return $line;");
            $db->beginTransaction();
            $statement = $db->prepare($write);
            $statement->execute([$written]);
            assert((int) $statement->fetchColumn() === $written);
            $statement = null;
            $db->commit();
            break;
        } catch (PDOException $error) {
            fwrite(STDERR, $error->getMessage() . "\n");
            $errors++;
            $db = $statement = null;
            usleep(50000);
        }
    }
    $written++;
    $longest = max($longest, microtime(true) - $started);
    usleep(50000);
}
echo json_encode(['written' => $written, 'errors' => $errors, 'longest' => round($longest, 3), 'cancelled' => $cancelled]), "\n";
