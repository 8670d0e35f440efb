#!/usr/bin/perl -T
# The time to list 1,000 volumes.
use strict;
use warnings;

use File::Basename qw(dirname);
use Test::More;
use Time::HiRes qw(time);

use lib dirname(__FILE__) =~ /(.*)/ && "$1/../../../tests/proxmox/lib";
use Story;

my ($node) = start();
my $COUNT = 1000;

pflex(qw(volume create --size 1MiB), "pve.vm-$_-disk-0") for 1000 .. 999 + $COUNT;
my @seconds;
for (1 .. 5) {
    my ($started, $listed) = (time);
    my $commands = commands($node, sub { $listed = $node->call(volume_list => 'pve') });
    push @seconds, time - $started;
    is_deeply [scalar @$listed, scalar @$commands], [$COUNT, 1], 'all volumes in one command';
}
my $median = (sort { $a <=> $b } @seconds)[2];
cmp_ok $median, '<', 1, sprintf 'listing takes %.2f s', $median;

done_testing;
