# A stand-in for the API behind `pvesm add`, `set` and `remove`.
package PVE::API2::Storage::Config;

use strict;
use warnings;

use PVE::Storage;

my $PLUGIN = 'PVE::Storage::Custom::PflexPlugin';

sub create {
    my ($class, $parameters) = @_;
    my ($storeid, $options, %sensitive) = _split($parameters);
    my $cfg  = PVE::Storage::config();
    my $scfg = $cfg->{ids}{$storeid} = $PLUGIN->check_config($storeid, $options, 1);
    $PLUGIN->on_add_hook($storeid, $scfg, %sensitive);
    return PVE::Cluster::cfs_write_file('storage.cfg', $cfg);
}

sub update {
    my ($class, $parameters)            = @_;
    my ($storeid, $options, %sensitive) = _split($parameters);
    my ($cfg, $update)                  = (PVE::Storage::config(), $PLUGIN->check_config($storeid, $options, 0));
    $PLUGIN->on_update_hook($storeid, $update, %sensitive);
    $cfg->{ids}{$storeid} = { %{ $cfg->{ids}{$storeid} }, %$update };
    return PVE::Cluster::cfs_write_file('storage.cfg', $cfg);
}

sub delete {    ## no critic (ProhibitBuiltinHomonyms): the name is Proxmox's
    my ($class, $parameters) = @_;
    my $cfg = PVE::Storage::config();
    $PLUGIN->on_delete_hook($parameters->{storage}, delete $cfg->{ids}{ $parameters->{storage} });
    return PVE::Cluster::cfs_write_file('storage.cfg', $cfg);
}

sub _split {
    my ($parameters) = @_;
    my %options = %$parameters;
    my ($storeid, undef, $deleted) = delete @options{qw(storage type delete)};
    $options{$deleted} = undef if $deleted;
    my @sensitive = grep { exists $options{$_} } keys %{ $PLUGIN->plugindata->{'sensitive-properties'} };
    my %sensitive = delete %options{@sensitive};
    return ($storeid, \%options, %sensitive);
}

1;
