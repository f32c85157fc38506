package modules

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// arguments holds module arguments by "module.variable".
type arguments map[string]any

// harmless has a new value for each variable that must leave the brokers and the bucket alone.
var harmless = arguments{
	"brokers.name": "other", "brokers.image": "ami-0123456789abcdef0", "brokers.instance_type": "i4i.xlarge",
	"brokers.instance_profile": "other", "brokers.setup": "true",
	"brokers.package": nil, "brokers.package_file": "other.deb", "brokers.role": "other",
	"brokers.refresh": "true", "brokers.key_name": "other", "brokers.settings": map[string]any{"insecure": true},
	"brokers.clients": []string{"10.9.0.0/24"}, "brokers.monitors": []string{"10.9.1.0/24"},
	"brokers.administrators": []string{"10.9.2.0/24"}, "brokers.tags": map[string]any{"team": "logs"},
	"brokers.kafka": false,

	"bucket.region": "eu-west-1", "bucket.kms_key": "arn:aws:kms:eu-central-1:123456789012:key/k",
	"bucket.tags": map[string]any{"team": "logs"},

	"iam.name": "other", "iam.bucket_arn": "arn:aws:s3:::other", "iam.prefix": "other",
	"iam.kms_key": "arn:aws:kms:eu-central-1:123456789012:key/k", "iam.tags": map[string]any{"team": "logs"},

	"nlb.name": "other", "nlb.vpc": "vpc-0123456789abcdef0",
	"nlb.subnets":   `${concat(values(var.subnets), ["subnet-0123456789abcdef0"])}`,
	"nlb.addresses": map[string]any{"other": "10.0.0.9"}, "nlb.security_groups": []string{"sg-0123456789abcdef0"},
	"nlb.tls": false, "nlb.zone_affinity": true, "nlb.tags": map[string]any{"team": "logs"},
}

// destructive has changes that must fail the plan of a deployment with two brokers per zone.
var destructive = map[string]arguments{
	"fewer per zone": {"brokers.per_zone": 1},
	"fewer zones":    {"brokers.subnets": `${{eu-central-1a = var.subnets["eu-central-1a"]}}`, "brokers.per_zone": 3},
	"another subnet": {"brokers.subnets": `${merge(var.subnets, {eu-central-1a = "subnet-0123456789abcdef0"})}`},
	"another VPC":    {"brokers.vpc": "vpc-0123456789abcdef0"},
	"another bucket": {"bucket.name": "other"},
}

func TestEveryVariableIsChangedByATest(t *testing.T) {
	covered := maps.Clone(harmless)
	for _, change := range destructive {
		maps.Copy(covered, change)
	}
	files, err := filepath.Glob("aws/*/*.tf")
	check(t, err)
	for _, file := range files {
		text, err := os.ReadFile(file)
		check(t, err)
		for _, match := range regexp.MustCompile(`(?m)^variable\s+"?([\w-]+)`).FindAllSubmatch(text, -1) {
			name := filepath.Base(filepath.Dir(file)) + "." + string(match[1])
			if _, ok := covered[name]; !ok {
				t.Errorf("no test changes %s: add it to harmless or destructive", name)
			}
			delete(covered, name)
		}
	}
	if len(covered) > 0 {
		t.Errorf("these variables do not exist: %v", covered)
	}
}

// newExample prepares an account and the example for it, in a copy of the terraform directory.
func newExample(t *testing.T) workspace {
	t.Helper()
	t.Parallel() // the provider waits a minute for a new load balancer
	root := t.TempDir()
	check(t, os.CopyFS(root, os.DirFS("..")))
	env := startEmulator(t, filepath.Join(root, "examples/aws"))
	account := workspace{t, env, filepath.Join(root, "modules/testdata/account")}
	account.succeed("apply", "-auto-approve")
	w := workspace{t, env, filepath.Join(root, "examples/aws")}
	w.writeJSON("terraform.tfvars.json", json.RawMessage(account.terraform("output", "-json", "variables")))
	w.override(nil)
	// moto does not return the description of a rule that refers to another group.
	ignore := map[string]any{"lifecycle": map[string]any{"ignore_changes": []string{"description"}}}
	w.writeJSON("../../modules/aws/brokers/override.tf.json", map[string]any{"resource": map[string]any{
		"aws_vpc_security_group_ingress_rule": map[string]any{"brokers": ignore, "load_balancer": ignore},
		"aws_vpc_security_group_egress_rule":  map[string]any{"load_balancer": ignore},
	}})
	w.terraform("init")
	return w
}

// override replaces arguments of the example's modules. Later changes take precedence.
func (w workspace) override(changes ...arguments) {
	w.Helper()
	modules := map[string]map[string]any{}
	for _, change := range changes {
		for key, value := range change {
			module, variable, _ := strings.Cut(key, ".")
			if modules[module] == nil {
				modules[module] = map[string]any{}
			}
			modules[module][variable] = value
		}
	}
	// max_retries counts attempts. A few are needed, because the provider's HTTP client sometimes
	// closes a connection while it reads the response.
	file := map[string]any{
		"provider": map[string]any{"aws": map[string]any{"s3_use_path_style": true, "max_retries": 4}},
	}
	if len(modules) > 0 {
		file["module"] = modules
	}
	w.writeJSON("override.tf.json", file)
}

// wantDestroyed checks exactly which resources are deleted or replaced.
func (w workspace) wantDestroyed(o outcome, want ...string) {
	w.Helper()
	if got := o.destroyed(); !slices.Equal(got, want) {
		w.Errorf("destroyed: %q, want %q", got, want)
	}
}

func (w workspace) wantNoChanges() {
	w.Helper()
	if o := w.succeed("plan"); len(o.actions) > 0 {
		w.Errorf("the plan after an apply is not empty: %v", o.actions)
	}
}

func (w workspace) wantProtected(args ...string) {
	w.Helper()
	o := w.run(append([]string{"plan", "-refresh=false"}, args...)...)
	if !strings.Contains(strings.Join(o.errors, "\n"), "terraform_data.deletion_protection") {
		w.Errorf("plan %v destroys %q with the errors %q", args, o.destroyed(), o.errors)
	}
}

const adminKeyHash = "sha256:abababababababababababababababababababababababababababababababab"

func TestAWSExample(t *testing.T) {
	w := newExample(t)
	account := workspace{t, w.env, filepath.Join(w.dir, "../../modules/testdata/account")}
	routeTable := account.terraform("output", "-raw", "route_table")
	w.writeJSON("access.auto.tfvars.json", map[string]any{
		"key_name": "operator", "administrators": []string{"10.1.0.0/24"}, "clients": []string{"10.2.0.0/24"},
		"admin_keys": []string{adminKeyHash}, "s3_endpoint_route_tables": []string{routeTable},
		"kafka": true, "client_ca": true, "public_certificate": true,
	})
	if o := w.succeed("apply", "-auto-approve"); len(o.warnings) > 0 {
		t.Errorf("warnings: %q", o.warnings)
	}
	w.wantNoChanges()
	if got := w.terraform("state", "show", "aws_vpc_endpoint.s3[0]"); !strings.Contains(got, routeTable) {
		t.Errorf("the S3 endpoint does not serve %s:\n%s", routeTable, got)
	}
	if got := w.terraform("output", "-raw", "kafka_bootstrap_servers"); strings.Count(got, ":9092") != 3 {
		t.Errorf("kafka_bootstrap_servers: %s", got)
	}
	t.Run("access", func(t *testing.T) { checkAccess(w.in(t)) })
	t.Run("module tests", func(t *testing.T) { runModuleTests(w.in(t)) })
	t.Run("destroy order", func(t *testing.T) { checkDestroyOrder(w.in(t)) })

	t.Run("harmless changes", func(t *testing.T) {
		w := w.in(t)
		w.write("other.deb", "a package")
		w.override(harmless)
		stateless := regexp.MustCompile(`\.(aws_vpc_security_group_ingress_rule|aws_lb_target_group\w*)\.`)
		destroyed := w.succeed("plan", "-refresh=false").destroyed()
		if got := slices.DeleteFunc(destroyed, stateless.MatchString); len(got) > 0 {
			t.Errorf("destroyed: %q", got)
		}
	})

	grown := arguments{"brokers.per_zone": 2, "brokers.name": "other"}
	w.override(grown)
	w.wantDestroyed(w.succeed("apply", "-auto-approve", "-refresh=false"))
	for name, change := range destructive {
		t.Run(name, func(t *testing.T) {
			w.in(t).override(grown, change)
			w.in(t).wantProtected()
		})
	}
	w.override(grown)
	w.wantProtected(`-replace=module.brokers.aws_autoscaling_group.this["eu-central-1a-0"]`)
	w.wantProtected("-destroy")
}

// checkAccess checks the rules of the security groups, and the settings of the instances.
func checkAccess(w workspace) {
	text, err := os.ReadFile(filepath.Join(w.dir, "terraform.tfstate"))
	check(w.T, err)
	var state struct {
		Resources []struct {
			Type      string
			Instances []struct{ Attributes map[string]any }
		}
	}
	check(w.T, json.Unmarshal(text, &state))
	all := map[string][]map[string]any{}
	for _, r := range state.Resources {
		for _, i := range r.Instances {
			all[r.Type] = append(all[r.Type], i.Attributes)
		}
	}
	// Groups are named after what they are attached to.
	names := map[any]string{}
	for kind, name := range map[string]string{"aws_lb": "balancer", "aws_network_interface": "broker"} {
		groups, _ := all[kind][0]["security_groups"].([]any)
		for _, id := range groups {
			names[id] = name
		}
	}
	var rules []string
	for _, direction := range []string{"ingress", "egress"} {
		for _, r := range all["aws_vpc_security_group_"+direction+"_rule"] {
			cidr, _ := r["cidr_ipv4"].(string)
			rules = append(rules, fmt.Sprint(
				names[r["security_group_id"]],
				" ",
				direction,
				" ",
				cidr+names[r["referenced_security_group_id"]],
				" ",
				r["ip_protocol"],
				" ",
				r["from_port"],
				r["to_port"],
			))
		}
	}
	slices.Sort(rules)
	if !slices.Equal(rules, []string{
		"balancer egress broker tcp 4040 4041", "balancer ingress 10.2.0.0/24 tcp 4040 4040",
		"broker egress 0.0.0.0/0 -1 <nil> <nil>", "broker ingress 10.0.0.0/16 tcp 4041 4041",
		"broker ingress 10.1.0.0/24 tcp 22 22", "broker ingress 10.2.0.0/24 tcp 4040 4040",
		"broker ingress 10.2.0.0/24 tcp 9092 9092",
		"broker ingress balancer tcp 4040 4041", "broker ingress broker tcp 4040 4044",
		"broker ingress broker udp 4040 4044",
	}) {
		w.Errorf("rules:\n%s", strings.Join(rules, "\n"))
	}
	if got := all["aws_launch_template"][0]["key_name"]; got != "operator" {
		w.Errorf("the instances have the key pair %v", got)
	}
	script, err := base64.StdEncoding.DecodeString(all["aws_launch_template"][0]["user_data"].(string))
	check(w.T, err)
	settings, err := base64.StdEncoding.DecodeString(regexp.MustCompile(`settings='(.*)'`).FindStringSubmatch(
		string(script))[1])
	for _, want := range []string{
		`"admin_keys": "` + adminKeyHash, `"kafka": "`, `"tls_client_ca": "`, `"tls_public_cert": "`,
	} {
		if err != nil || !strings.Contains(string(settings), want) {
			w.Errorf("the brokers do not get %s: %v\n%s", want, err, settings)
		}
	}
	// Both would replace instances, and their disks, without a line in any plan.
	group := all["aws_autoscaling_group"][0]
	if got := fmt.Sprint(group["instance_refresh"], group["max_instance_lifetime"]); got != "[] 0" {
		w.Errorf("instance_refresh and max_instance_lifetime: %s", got)
	}
}

func checkDestroyOrder(w workspace) {
	graph := w.terraform("graph")
	for instances, need := range map[string]string{
		"module.brokers.aws_autoscaling_group.this": "module.brokers.aws_vpc_security_group_egress_rule.all",
		"module.brokers.aws_launch_template.this":   "module.iam.aws_iam_role_policy.this",
	} {
		if !strings.Contains(graph, fmt.Sprintf("%q -> %q", instances, need)) {
			w.Errorf("a destroy takes %s from running instances:\n%s", need, graph)
		}
	}
}

// applyRelease applies the example of a released commit, and then gives it the current modules.
func applyRelease(w workspace, commit string) workspace {
	w.Helper()
	archive, err := exec.CommandContext(w.Context(), "git", "-C", "../..", "archive", commit+":terraform").Output()
	if err != nil {
		skipOutsideCI(w.T, "this clone lacks the commit %s: %v", commit, err)
	}
	released := w.TempDir()
	unpack := exec.CommandContext(w.Context(), "tar", "-x", "-C", released)
	unpack.Stdin = bytes.NewReader(archive)
	check(w.T, unpack.Run())
	old := workspace{w.T, w.env, filepath.Join(released, "examples/aws")}
	for _, name := range []string{"terraform.tfvars.json", "override.tf.json"} {
		check(w.T, os.Symlink(filepath.Join(w.dir, name), filepath.Join(old.dir, name)))
	}
	old.terraform("init")
	old.succeed("apply", "-auto-approve")
	check(w.T, os.RemoveAll(filepath.Join(released, "modules")))
	check(w.T, os.Symlink(filepath.Join(w.dir, "../../modules"), filepath.Join(released, "modules")))
	return old
}

func TestAWSUpgradeKeepsBrokers(t *testing.T) {
	w := newExample(t)
	old := applyRelease(w, "0af4f454") // 0.8.0

	// An unchanged configuration works with the current modules, and so does the current example.
	old.wantDestroyed(old.succeed("plan"))
	check(t, os.Rename(filepath.Join(old.dir, "terraform.tfstate"), filepath.Join(w.dir, "terraform.tfstate")))
	w.wantDestroyed(w.succeed("apply", "-auto-approve"))
	w.wantNoChanges()
}

// runModuleTests checks the format, and runs the .tftest.hcl file of each module.
func runModuleTests(w workspace) {
	w.terraform("fmt", "-check", "-recursive", "-diff", "../..")
	for _, module := range []string{"brokers", "bucket", "iam", "nlb"} {
		workspace{w.T, w.env, filepath.Join(w.dir, "../../modules/aws", module)}.terraform("test")
	}
}
