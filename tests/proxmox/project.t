#!/usr/bin/perl -T
# A storage with the key of a project, on a cluster that has the volumes of other projects.
use strict;
use warnings;

use File::Basename qw(dirname);
use Test::More;

use lib dirname(__FILE__) =~ /(.*)/ && "$1/lib";
use Story;

my ($node) = start();
my $context = PVE::Storage::config()->{ids}{pve}{'pflex-context'};
pflex(qw(project create vms --quota 100MiB));
pflex(qw(project assign vms sdc sdc1 sdc2));
my $key = pflex(qw(key create pve --role operator --project vms))->{key};
$node->configure(create => 'team', 'pflex-context' => $context, password => $key);

my $disk = $node->call(vdisk_alloc => 'team', 100, 'raw', undef, 60 * 1024);
$node->call(activate_volumes => [$disk]);
is_deeply attached($node), { 'team.vm-100-disk-0' => 'active' }, 'the disk is attached';
$node->call(volume_snapshot => $disk, 'before');

my $status = $node->run(sub { PVE::Storage::storage_info({ ids => { %{ PVE::Storage::config()->{ids} }{team} } }) });
is_deeply [@{ $status->{team} }{qw(total avail)}], [100 << 20, 40 << 20], 'the quota is its capacity';
like error_of(sub { $node->call(vdisk_alloc => 'team', 101, 'raw', undef, 60 * 1024) }), qr/quota of 100/,
    'no disk beyond the quota';

$node->call(deactivate_volumes => [$disk]);
$node->call(vdisk_free         => $disk);
is pflex(qw(project show vms))->{provisioned_bytes}, 0, 'a freed disk no longer counts';

done_testing;
