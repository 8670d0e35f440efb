#!/usr/bin/perl -T
# The storage as a whole: its registration, configuration, key, list and status.
use strict;
use warnings;

use File::Basename qw(dirname);
use Symbol         qw(qualify_to_ref);
use Test::More;
use Time::HiRes qw(time);

use lib dirname(__FILE__) =~ /(.*)/ && "$1/lib";
use Story;

my ($node)  = start();
my $plugin  = 'PVE::Storage::Custom::PflexPlugin';
my $context = PVE::Storage::config()->{ids}{pve}{'pflex-context'};

sub add {
    my ($storeid, %options) = @_;
    return $node->configure(create => $storeid, 'pflex-context' => $context, %options);
}

sub storages {
    return [sort grep { $_ ne 'local' } keys %{ PVE::Storage::config()->{ids} }]
}

sub status {
    my ($storeid) = @_;
    my $cfg = { ids => { %{ PVE::Storage::config()->{ids} }{$storeid} } };
    return $node->run(sub { PVE::Storage::storage_info($cfg)->{$storeid} });
}

subtest 'the plugin reports the API version of its host, within its range' => sub {
    ok ${^TAINT}, 'taint mode is on';
    is $plugin->api, PVE::Storage->APIVER, 'this host';
    my %reported = (9 => 10, (map { $_ => $_ } 10 .. 17), 18 => 17);
    for my $version (sort keys %reported) {
        local $SIG{__WARN__} = sub { };
        local *{ qualify_to_ref('PVE::Storage::APIVER') } = sub { $version };
        is $plugin->api, $reported{$version}, "version $version";
    }
};

subtest 'one command adds shared storage' => sub {
    my ($status, $pool) = (status('pve'), pflex(qw(pool show default)));
    is_deeply [@$status{qw(shared active total)}], [1, 1, $pool->{capacity_bytes}], 'shared, active and its capacity';
    ok $status->{avail} > 0 && $status->{avail} <= $status->{total}, 'free space';
    my $cluster_id = pflex(qw(cluster status))->{cluster_id};
    is $node->run(sub { $plugin->get_identity(PVE::Storage::config()->{ids}{pve}, 'pve') }), "$cluster_id/pve",
        'identity';
    like error_of(sub { $node->configure(update => 'pve', 'pflex-prefix' => 'new') }), qr/pflex-prefix/,
        'a fixed prefix';
};

subtest 'a storage that cannot work is not added' => sub {
    like error_of(sub { add('bad', pool => 'nowhere', password => 'k') }), qr/pflex: error: /,    'a failed check';
    like error_of(sub { add('bad', pool => 'nowhere') }),                  qr/pool nowhere/,      'an unknown pool';
    like error_of(sub { add('bad', pool => '--help') }),                   qr/not the name of a/, 'a flag as the pool';
    like error_of(sub { add('bad', 'pflex-context' => 'nowhere') }),       qr/context.*nowhere/,  'an unknown context';
    like error_of(sub { add('a.b') }),                                     qr/needs a pflex-prefix/, 'an ID with a dot';
    like error_of(sub { add('bad', 'pflex-prefix' => 'pve') }),            qr/same pflex-prefix/,    'a prefix in use';
    like error_of(sub { add('bad', @$_) }), qr/cannot check that the prefix/, "an unchecked prefix: @$_"
        for [disable => 1], [nodes => 'pve2'];
    is_deeply [storages(), glob state_dir() . '/priv/storage/*'], [['pve']], 'nothing is left of them';
};

subtest 'the API key is used, and is kept apart from the configuration' => sub {
    my ($operator, $monitor) = map { pflex(qw(key create), "pve-$_", '--role', $_)->{key} } qw(operator monitor);
    my $file     = state_dir() . '/priv/storage/keyed.pw';
    my $commands = commands($node, sub { add('keyed', password => $monitor) });
    unlike join("\n", @$commands, PVE::Cluster::get_config('storage.cfg')), qr/\Q$monitor/,
        'no argument or file has it';
    is sprintf('%o', (stat $file)[2] & oct 777), 600, 'only root reads it';
    my $alloc = sub { $node->call(vdisk_alloc => 'keyed', 100, 'raw', undef, 1024) };
    like error_of($alloc), qr/monitor/, "a monitor's key allocates nothing";
    $node->configure(update => 'keyed', password => $operator);
    my $volid = $alloc->();
    guest($node, 'qemu-server/100', "scsi0: $volid");
    ok write_stamp(hold($node, $volid), 'k'), "an operator's key allocates and attaches";
    $node->call(vdisk_free => $volid);
    $node->configure(update => 'keyed', delete => 'password');
    ok !-e $file, 'it can be deleted';
    $node->configure(update => 'keyed', password => $operator);
    $node->configure(delete => 'keyed');
    ok !-e $file, 'it is removed with the storage';
};

subtest 'a storage lists and touches only its own volumes' => sub {
    my @foreign = qw(pve.notes pve.vm-100-disk-0.copy pve2.vm-100-disk-0 vm-100-disk-0);
    pflex(qw(volume create --size 1MiB), $_) for @foreign;
    like error_of(sub { add('pve2') }), qr/already has disks/, 'existing disks are adopted only on request';
    add('other', 'pflex-prefix' => 'pve2');
    my @own = map { $node->call(vdisk_alloc => 'pve', $_, 'raw', undef, 1024) } 100, 1000;
    guest($node, 'lxc/1000', "rootfs: $own[1]");
    PVE::Cluster::cfs_update();

    my $listed;
    is scalar @{ commands($node, sub { $listed = $node->call(volume_list => 'pve') }) }, 1, 'a list is one command';
    is_deeply [map { [@$_{qw(volid vmid content format size)}] } @$listed],
        [['pve:vm-100-disk-0', 100, 'images', 'raw', 1 << 20], ['pve:vm-1000-disk-0', 1000, 'rootdir', 'raw', 1 << 20]],
        'its volumes';
    cmp_ok abs($listed->[0]{ctime} - time), '<', 600, 'the time of creation';
    is_deeply volids($node->call(volume_list => 'pve', undef, 'rootdir')),     [$own[1]], 'by content';
    is_deeply volids($node->call(vdisk_list => 'pve', 100)->{pve}),            [$own[0]], 'by guest';
    is_deeply volids($node->call(vdisk_list => 'pve', 100, [$own[1]])->{pve}), [$own[1]], 'by name';
    is_deeply volids($node->call(volume_list => 'other')), ['other:vm-100-disk-0'],       'another prefix';

    for my $name ('notes', 'vm-100-disk-0.copy', 'id:1', '../vm-100-disk-0', 'vm-100-disk-0@s', "vm-100-disk-0\n ") {
        my $error;
        my $commands = commands(
            $node,
            sub {
                $error = error_of(sub { $node->call(vdisk_free => "pve:$name") })
            }
        );
        ok $error ne 'no error' && !@$commands, 'no command gets the name ' . $name =~ s/\s/_/gr;
    }
    $node->configure(update => 'other', 'pflex-context' => 'nowhere');
    my $free = sub { $plugin->free_image('other', PVE::Storage::config()->{ids}{other}, 'vm-100-disk-0') };
    log_of(
        sub {
            like error_of(sub { $node->run($free) }), qr/context.*nowhere/, 'an unknown context is not a freed disk'
        }
    );
    $node->call(vdisk_free => $_) for @own;
    is_deeply volume_names(), \@foreign, 'the other volumes are left';
    pflex(qw(volume delete --yes), @foreign);
};

subtest 'without a quorum, status gives up by itself' => sub {
    signal(STOP => 'mdm1');
    my ($started, $status) = (time);
    my $log = log_of(sub { $status = status('pve') });
    note sprintf 'status took %.1f s', time - $started;
    signal(CONT => 'mdm1');
    is $status->{active}, 0, 'the storage is inactive';
    like $log, qr/\Apflex: error: /, 'pflex said why, and was not killed';
    eventually('it is active again', sub { status('pve')->{active} });
};

done_testing;
