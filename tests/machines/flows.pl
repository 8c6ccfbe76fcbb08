# Generates traffic on the emulated machine, whose only language besides the shell is Debian's Perl. Every byte is checked.
#
#   flows.pl echo              runs an echo server on port 7
#   flows.pl tcp ADDRESS       exchanges 256 KiB with an echo server
#   flows.pl reset ADDRESS     runs that exchange twice from one port, and closes each connection with a reset
#   flows.pl udp ADDRESS       exchanges datagrams of many sizes, also several in one call (GSO)
#   flows.pl stream ADDRESS    sends one flow of datagrams to port 7, until it is killed
#   flows.pl ipvs ADDRESS TO   makes IPVS forward TCP and UDP port 7 to another address
use strict;
use Socket qw(:DEFAULT inet_pton pack_sockaddr_in6);

my ($job, $address, $backend) = @ARGV;
my $soon = $ENV{SOON} or die 'SOON is not set';
my $noise = pack 'N*', map { rand 2**32 } 1 .. 4200;
$noise x= 4;

sub opened {
    my ($kind, $address, $use) = @_;
    my $is_ipv6 = $address =~ /:/;
    socket(my $socket, $is_ipv6 ? AF_INET6 : AF_INET, $kind, 0) or die "socket: $!";
    my $place = $is_ipv6 ? pack_sockaddr_in6(7, inet_pton(AF_INET6, $address)) : pack_sockaddr_in(7, inet_aton($address));
    ($use ? bind($socket, $place) : connect($socket, $place)) or die "$address: $!";
    return $socket;
}

sub exchange {
    my ($tcp) = @_;
    alarm $soon;
    for my $round (1 .. 4) {
        my $sent = substr $noise, $round, 65536;
        syswrite $tcp, $sent;
        read $tcp, my $got, length $sent;
        $got eq $sent or die "block $round came back changed";
    }
}

if ($job eq 'echo') {
    my ($udp, $tcp, $data) = map { opened($_, '::', 'bind') } SOCK_DGRAM, SOCK_STREAM;
    listen $tcp, 1;
    if (fork) {
        while (my $sender = recv $udp, $data, 65536, 0) { send $udp, $data, 0, $sender }
    }
    while (accept my $client, $tcp) { syswrite $client, $data while sysread $client, $data, 65536 }
} elsif ($job eq 'tcp') {
    exchange(opened(SOCK_STREAM, $address));
} elsif ($job eq 'reset') {
    for (1, 2) {
        socket my $tcp, AF_INET, SOCK_STREAM, 0;
        setsockopt $tcp, SOL_SOCKET, SO_LINGER, pack 'ii', 1, 0 or die "SO_LINGER: $!";
        bind $tcp, pack_sockaddr_in(7777, INADDR_ANY) or die "bind: $!";
        connect $tcp, pack_sockaddr_in(7, inet_aton($address)) or die "$address: $!";
        exchange($tcp);
        close $tcp;
    }
} elsif ($job eq 'udp') {
    my $udp = opened(SOCK_DGRAM, $address);
    alarm $soon;
    # UDP_SEGMENT
    setsockopt $udp, 17, 103, 1200 or die "UDP_SEGMENT: $!";
    for my $bytes ((1, 64, 513, 1200, 11500) x 4) {
        my $sent = substr $noise, $bytes, $bytes;
        send $udp, $sent, 0 or die "send: $!";
        my @parts = unpack '(a1200)*', $sent;
        my @got = map { recv $udp, my $got, 65536, 0; $got } @parts;
        "@got" eq "@parts" or die "$bytes bytes came back changed";
    }
} elsif ($job eq 'ipvs') {
    socket my $socket, AF_INET, SOCK_DGRAM, 0;
    for my $protocol (6, 17) {
        # struct ip_vs_service_user and struct ip_vs_dest_user
        my $service = pack 'S x2 a4 n x6 a16 x12', $protocol, inet_aton($address), 7, 'rr';
        my $server = pack 'a4 n x6 l x8', inet_aton($backend), 7, 1;
        setsockopt $socket, 0, 1154, $service or die "IP_VS_SO_SET_ADD: $!";
        setsockopt $socket, 0, 1159, $service . $server or die "IP_VS_SO_SET_ADDDEST: $!";
    }
} else {
    my $udp = opened(SOCK_DGRAM, $address);
    while (1) { send $udp, 'secret', 0; select undef, undef, undef, 0.05 }
}
