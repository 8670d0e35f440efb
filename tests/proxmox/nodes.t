#!/usr/bin/perl -T
# Disks that move between two nodes: migration, recovery by HA, and what a node leaves behind.
use strict;
use warnings;

use File::Basename qw(dirname);
use Symbol         qw(qualify_to_ref);
use Test::More;

use lib dirname(__FILE__) =~ /(.*)/ && "$1/lib";
use Story;

my ($one, $two) = start();

sub alloc {
    my ($vmid) = @_;
    return $one->call(vdisk_alloc => 'pve', $vmid, 'raw', undef, 4096);
}

sub mapped_to {
    my ($volid) = @_;
    return join q{ }, sort @{ pflex(qw(volume show), $volid =~ tr/:/./r)->{mapped_to} };
}

sub deactivate {
    my ($volid) = @_;
    $_->call(deactivate_volumes => [$volid]) for $one, $two;
    return;
}

# What pvestatd does every 10 s.
sub poll {
    my ($node) = @_;
    PVE::Cluster::cfs_update();
    $node->run(sub { PVE::Storage::storage_info({ ids => { %{ PVE::Storage::config()->{ids} }{'pve'} } }) });
    return;
}

my $disk = alloc(100);
my $line = "scsi0: $disk,size=4M";

subtest 'in a migration neither node fences the other' => sub {
    guest($one, 'qemu-server/100', $line);
    my $source = hold($one, $disk);
    guest($one, 'qemu-server/100', $line, 'lock: migrate');
    my $target = hold($two, $disk);
    ok write_stamp($source, 'a'), 'the source writes after the target has started';
    $one->call(activate_volumes => [$disk]);
    is mapped_to($disk), 'sdc1 sdc2', 'an activation on the source leaves the target alone';

    guest($two, 'qemu-server/100', $line, 'lock: migrate');
    is stamp_of($two, $disk), 'a', "the target has the source's data";
    close $source;
    $one->call(deactivate_volumes => [$disk]);
    ok write_stamp($target, 'b'), 'the target writes after the source has gone';
    is mapped_to($disk), 'sdc2', 'and has the only mapping';
    close $target;
    deactivate($disk);
};

subtest 'after a recovery the old node cannot write' => sub {
    for my $client ('answers', 'is frozen') {
        guest($one, 'qemu-server/100', $line);
        my $old = hold($one, $disk);
        ok write_stamp($old, 'a'), 'the old node writes';
        signal(STOP => 'sdc1') if $client eq 'is frozen';

        # The new node's list of guests is out of date, and it must refresh it.
        guest($two, 'qemu-server/100', $line);
        my $new = hold($two, $disk);
        is stamp_of($two, $disk), 'a', "the new node has its data, while its client $client";
        ok write_stamp($new, 'b'), 'and writes';
        signal(CONT => 'sdc1');
        ok !write_stamp($old, 'x'), 'the old node fails to write';
        is stamp_of($two, $disk), 'b', 'and changes nothing';

        close $old;
        eventually('its status removes the failed device', sub { poll($one); !%{ attached($one) } });
        ok write_stamp($new, 'c'), 'which does not disturb the new node';
    }
};

subtest 'a node with an old view takes nothing over' => sub {
    my $running = hold($two, $disk);
    guest($one, 'qemu-server/100', $line);
    for my $quorum (qw(lost unnoticed)) {
        no warnings 'once';    ## no critic (ProhibitNoWarnings): the module is loaded later
        local $PVE::Cluster::QUORUM = $quorum;
        like error_of(sub { $one->call(activate_volumes => [$disk]) }), qr/quorum/, "with the quorum $quorum";
    }
    PVE::Cluster::cfs_update();
    guest($two, 'qemu-server/100', $line);
    my $start = sub { $one->call(activate_volumes => [$disk]) };
    like error_of($start), qr/guest on node pve2/, 'nor with a list in which it still has the guest';
    ok mapped_to($disk) eq 'sdc2' && write_stamp($running, 'd'), 'the guest keeps the disk to itself';
    close $running;
    deactivate($disk);

    guest($one, 'qemu-server/100', $line);
    my $run_command = \&PVE::Tools::run_command;
    local *{ qualify_to_ref('PVE::Tools::run_command') } =
        sub { guest($two, 'qemu-server/100', $line); goto &$run_command };
    like error_of($start), qr/guest on node pve2/, 'a start fails if the guest is recovered in the middle of it';
    guest($two, 'qemu-server/100', $line, 'lock: migrate');
    like error_of($start), qr/guest on node pve2/, 'and so does that of a migration target';
    deactivate($disk);
};

subtest 'a disk belongs to the guests that have it, whatever its name' => sub {
    guest($one, 'qemu-server/100', "unused0: $disk", "#was scsi0: $disk", "scsi1: ${disk}1");
    guest($two, 'qemu-server/101', $line);
    my $running = hold($two, $disk);
    like error_of(sub { $one->call(activate_volumes => [$disk]) }), qr/guest on node pve2/,
        'not to the one in its name';

    guest($one, 'qemu-server/100', "$line,shared=1");
    $_->call(activate_volumes => [$disk]) for $one, $two;
    is mapped_to($disk), 'sdc1 sdc2', 'guests on two nodes share it';
    close $running;
    deactivate($disk);

    my $orphan = alloc(9999);
    $_->call(activate_volumes => [$orphan]) for $one, $two;
    is mapped_to($orphan), 'sdc1 sdc2', 'a disk of no guest is shared';
    guest($two, 'qemu-server/101', "scsi0: $orphan");
    $two->call(activate_volumes => [$orphan]);
    is mapped_to($orphan), 'sdc2', 'until a guest has it';
    deactivate($orphan);
    $two->call(vdisk_free => $orphan);
};

subtest 'base images and snapshots are read on both nodes' => sub {
    my $base = $one->call(vdisk_create_base => alloc(102));
    guest($one, 'qemu-server/102', "scsi0: $base", 'template: 1');
    $one->call(volume_snapshot => $disk, 'kept');
    for my $volume ([$base], [$disk, 'kept']) {
        my ($volid, $snapname) = @$volume;
        $_->call(activate_volumes => [$volid], $snapname) for $two, $one;
        my $mappings = pflex(qw(volume show), join q{@}, $volid =~ tr/:/./r, $snapname // ())->{mappings};
        is_deeply [map { $_->{access} } @$mappings], [qw(ro ro)], "@$volume";
        $_->call(deactivate_volumes => [$volid], $snapname) for $two, $one;
    }
    $one->call(vdisk_free => $base);
};

subtest "a node gives up an idle device of another node's guest" => sub {
    guest($one, 'qemu-server/100', $line);
    $one->call(activate_volumes => [$disk]);
    my $stays = sub { poll($one); is_deeply attached($one), { 'pve.vm-100-disk-0' => 'active' }, shift };
    $stays->('not one of its own guest');
    guest($two, 'qemu-server/100', $line, 'lock: migrate');
    $stays->('not in a migration, when TPM state is not open yet');
    my $device = hold($one, $disk);
    guest($two, 'qemu-server/100', $line);
    like error_of(sub { $two->call(vdisk_free => $disk) }), qr/sdc1/, 'meanwhile the disk is not freed';
    $stays->('not an open one');
    close $device;
    poll($one);
    is_deeply [attached($one), mapped_to($disk)], [{}, q{}], 'but one that was left behind';
};

subtest "a dead node's mappings block nothing, unless its guest may be running" => sub {
    guest($one, 'qemu-server/100', $line);
    my $other = alloc(100);
    $one->call(activate_volumes => [$disk, $other]);
    $one->call(activate_volumes => [$disk], 'kept');
    signal(KILL => 'sdc1');
    like error_of(sub { $two->call(vdisk_free => $disk) }), qr/sdc1/,
        'a client that is down keeps the disk of its guest';
    is_deeply volume_names(), [qw(pve.vm-100-disk-0 pve.vm-100-disk-0@kept pve.vm-100-disk-1)], 'with its snapshot';

    guest($two, 'qemu-server/100', $line);
    $two->call(volume_snapshot_rollback => $disk, 'kept');
    is mapped_to($disk), q{}, 'once the guest has moved, its disk can be rolled back';
    $two->call(vdisk_free => $_) for $disk, $other;
    is_deeply volume_names(), [], 'and freed';
};

done_testing;
