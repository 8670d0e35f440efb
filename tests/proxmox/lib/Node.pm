# A node of Proxmox VE in this process: the plugin, with a pflex client and an attach service of its own.
package Node;

use strict;
use warnings;

use Cwd            qw(abs_path);
use File::Basename qw(dirname);
use File::Path     qw(make_path);
use List::Util     qw(pairmap);
use Symbol         qw(qualify_to_ref);

my $PLUGIN = 'PVE::Storage::Custom::PflexPlugin';
my $TESTS  = untaint(abs_path(dirname(__FILE__) . '/..'));
my $SOURCE = "$TESTS/../../frontends/proxmox";

# The real modules need these only for what the tests do not call. They come with a running Proxmox VE.
my @UNUSED = qw(PVE/APIClient/LWP PVE/DataCenterConfig PVE/RADOS PVE/RPCEnvironment PVE/SSHInfo);

sub untaint {
    my ($text)    = @_;
    my ($trusted) = $text =~ /\A(.*)\z/s;
    return $trusted;
}

# Loads the plugin on the stand-ins, or on the checkouts of pve-storage and pve-common in `$pve`.
# `$state` stands for /etc/pve.
sub load {
    my @directories = @_;
    my ($state, $pve) = map { $_ && untaint($_) } @directories;
    make_path($state);
    ## no critic (RequireLocalizedPunctuationVars): for the whole process
    $ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
    delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
    unshift @INC, "$TESTS/lib", $pve ? ("$pve/pve-storage/src", "$pve/pve-common/src") : "$TESTS/stand-in";
    $INC{"$_.pm"} = __FILE__ for @UNUSED;
    ## use critic
    push @INC, sub {
        my (undef, $module) = @_;
        my ($file) = $module =~ m{\APVE/Storage/Custom/(.+)} or return;
        open my $source, '<', "$SOURCE/$file" or die "cannot open $SOURCE/$file: $!\n";
        return $source;
    };
    require PVE::Cluster;
    $PVE::Cluster::DIR = $state;
    *{ qualify_to_ref('PVE::AccessControl::remove_storage_access') } = sub { };
    _register_unless_installed() if $pve;
    require PVE::API2::Storage::Config;
    $PVE::Storage::Custom::Pflex::Command::KEY_DIR = "$state/priv/storage";
    return;
}

# Takes `name`, the binary `pflex`, and optionally `attach_root`, `sdc`, `client-dir` and `driver`. An empty
# `attach_root` selects the host's own attach service.
sub new {
    my ($class, %node) = @_;
    my $self = bless { %node, dir => "$PVE::Cluster::DIR/nodes/$node{name}" }, $class;
    make_path("$self->{dir}/qemu-server", "$self->{dir}/lxc");
    $self->{attach_root} = untaint($self->{attach_root} // "$self->{dir}/attach");
    my %variables =
        (%ENV{ grep { defined $ENV{$_} } qw(HOME XDG_CONFIG_HOME) }, PFLEX_ATTACH_ROOT => $self->{attach_root});
    my ($sdc, $client_dir, $driver) = map { $node{$_} ? "--$_ '$node{$_}'" : q{} } qw(sdc client-dir driver);
    PVE::Tools::file_set_contents("$self->{dir}/pflex", <<~"SCRIPT", oct 755);
        #!/bin/sh
        export @{[ pairmap { "$a='$b'" } %variables ]}
        echo "\$*" >>'$self->{dir}/commands'
        case \$2 in attach) set -- "\$@" $sdc $client_dir $driver ;; import) set -- "\$@" $sdc ;; esac
        exec '$node{pflex}' "\$@"
        SCRIPT
    return $self;
}

# Calls a function of PVE::Storage on this node.
sub call {
    my ($self, $function, @arguments) = @_;
    my $code = PVE::Storage->can($function) or die "PVE::Storage has no function $function\n";
    return $self->run(sub { $code->(PVE::Storage::config(), @arguments) });
}

# Does what `pvesm add`, `set` or `remove` does: `create`, `update` or `delete`.
sub configure {
    my ($self, $action, $storeid, %options) = @_;
    $options{type} = 'pflex' if $action eq 'create';
    return $self->run(sub { PVE::API2::Storage::Config->$action({ storage => $storeid, %options }) });
}

sub run {
    my ($self, $code) = @_;
    local *{ qualify_to_ref('PVE::INotify::nodename') } = sub { $self->{name} };
    local $PVE::Storage::Custom::Pflex::Command::PFLEX = "$self->{dir}/pflex";
    local $PVE::Storage::Custom::PflexPlugin::DEVICE_DIR =
        $self->{attach_root} ? "$self->{attach_root}/dev" : '/dev/pflex';
    return $code->();
}

# The real PVE::Storage looks for plugins in one fixed directory.
sub _register_unless_installed {
    return if -e '/usr/share/perl5/PVE/Storage/Custom/PflexPlugin.pm';
    require PVE::Storage::Custom::PflexPlugin;
    $PLUGIN->register;
    return;
}

1;
