# Arguments: Patroni's port, then addresses. For each address that small packets reach but full-size ones do not,
# prints the address, the largest common MTU that passes, and the size that is dropped.
#
# It sends one TCP segment and waits for the peer's kernel to acknowledge it. So it needs neither ping nor ICMP, does
# not depend on the peer's load, and accepts a path on which MSS clamping or path MTU discovery works.
# Perl and Socket are in the package perl-base, which every Debian and Ubuntu system has.
use strict;
use Socket qw(:DEFAULT IPPROTO_TCP TCP_INFO TCP_MAXSEG);

my ($port, @addresses) = @ARGV;
my @COMMON_MTUS = (
    576, 1000, 1200, 1280, 1300, 1350, 1360, 1380, 1400, 1420, 1440, 1450, 1460, 1476, 1480, 1492, 1500, 8500, 8950,
);
my $FULL_SIZE = 65535;
my $SIOCOUTQ = 0x5411;
# Seconds: enough for two retransmissions
my $ACK_TIMEOUT = 0.7;
my $POLL_INTERVAL = 0.02;

sub is_acknowledged {
    my ($socket, $timeout) = @_;
    for (0 .. $timeout / $POLL_INTERVAL) {
        my $unacknowledged = pack 'i', 0;
        ioctl $socket, $SIOCOUTQ, $unacknowledged;
        return 1 unless unpack 'i', $unacknowledged;
        vec(my $readable = '', fileno $socket, 1) = 1;
        return 1 if select $readable, undef, undef, $POLL_INTERVAL;
    }
    return 0;
}

# Sends a packet of at most $limit bytes. Returns its size if it was dropped, or else 0. Exits without a connection.
sub dropped {
    my ($address, $limit) = @_;
    socket my $socket, AF_INET, SOCK_STREAM, 0 or exit;
    alarm 1;
    connect $socket, sockaddr_in($port, inet_aton($address)) or exit;
    alarm 0;
    my ($options, $rtt_microseconds) = unpack 'x5 C x62 L', getsockopt $socket, IPPROTO_TCP, TCP_INFO;
    my $has_timestamps = $options & 1;
    my $headers = $has_timestamps ? 52 : 40;
    my $size = $headers + unpack 'i', getsockopt $socket, IPPROTO_TCP, TCP_MAXSEG;
    $size = $limit if $size > $limit;
    my $request = "GET /liveness HTTP/1.0\r\nPadding: ";
    my $end = "\r\n\r\n";
    my $padding = 'x' x ($size - $headers - length($request . $end));
    syswrite $socket, $request . $padding . $end;
    return 0 if is_acknowledged($socket, $ACK_TIMEOUT + 4 * $rtt_microseconds / 1e6);
    # Reset the connection, because a FIN would wait behind the dropped packet
    setsockopt $socket, SOL_SOCKET, SO_LINGER, pack 'ii', 1, 0;
    return $size;
}

sub probe {
    my ($address) = @_;
    my $full = dropped($address, $FULL_SIZE) or return;
    my $passes;
    for my $size (grep { $_ < $full } @COMMON_MTUS) {
        last if dropped($address, $size);
        $passes = $size;
    }
    return unless $passes;
    # A short outage does not give the same results twice
    print "$address $passes $full\n" if dropped($address, $full) && !dropped($address, $passes);
}

for my $address (@addresses) {
    next if fork // exit;
    probe($address);
    exit;
}
1 while wait > 0;
