package kafka

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// prepareTerraform returns the command that runs a file of testdata, and the file of its variables.
func prepareTerraform(t *testing.T, name string) (command []string, variables string) {
	provider, dir := findTool(t, "terraform-provider-kafka"), t.TempDir()
	cli, _ := exec.LookPath("terraform")
	cli = findInstalled(t, cmp.Or(cli, "terraform"), "install Terraform")
	check(t, os.WriteFile(filepath.Join(dir, ".terraformrc"), fmt.Appendf(nil,
		`provider_installation { dev_overrides { "Mongey/kafka" = %q } }`, filepath.Dir(provider)), 0o600))
	config, err := os.ReadFile("testdata/" + name)
	check(t, err)
	check(t, os.WriteFile(filepath.Join(dir, name), config, 0o600))
	// The provider's Kafka library marks a connection as open before it takes the lock to dial it,
	// so a concurrent first call can fail with "broker not connected".
	const flags = "-no-color -parallelism=1"
	// Nothing else is inherited, because the provider takes credentials from its environment.
	return []string{
		"env", "-i", "PATH=" + os.Getenv("PATH"), "HOME=" + dir, "TF_INPUT=0",
		"TF_CLI_ARGS=" + flags, "CHECKPOINT_DISABLE=1", "AWS_EC2_METADATA_DISABLED=true",
		cli, "-chdir=" + dir,
	}, filepath.Join(dir, "terraform.tfvars.json")
}

func TestTerraformChangesATopicInPlace(t *testing.T) {
	terraform, variables := prepareTerraform(t, "topic.tf")
	c := start(t, testcluster.New(t, 3))
	a, _ := c.connectAdmin()
	config := map[string]string{"cleanup.policy": "compact", "min.insync.replicas": "2", "segment.ms": "3600000"}
	apply := func(partitions, replicas int) {
		t.Helper()
		values, _ := json.Marshal(map[string]any{
			"servers": strings.Join(c.seeds, ","), "partitions": partitions, "replicas": replicas, "config": config,
		})
		check(t, os.WriteFile(variables, values, 0o600))
		launch(t, terraform, "apply", "-auto-approve").finish(t)
		launch(t, terraform, "plan", "-detailed-exitcode").finish(t) // it fails if it plans a change
		var want []string
		for _, name := range slices.Sorted(maps.Keys(config)) {
			want = append(want, name+"="+config[name])
		}
		a.wantConfigs("orders", strings.Join(want, " "))
		a.wantReplicas("orders", replicas)
	}
	apply(2, 3)
	sent := ledger{}.add(c.send(spread("orders", 0, 100, 2)...)...)

	config["cleanup.policy"], config["segment.ms"] = "delete,compact", "60000"
	apply(2, 2)

	// Kafka's call adds no partitions to a compacted topic with records.
	config["cleanup.policy"] = "delete"
	delete(config, "segment.ms")
	apply(2, 2)
	apply(3, 3)
	sent.wantEqual(t, c.fetchAll("orders", 3))
}

func TestTerraformManagesACLsAndPasswords(t *testing.T) {
	terraform, variables := prepareTerraform(t, "acls.tf")
	c := startEnforcing(t)
	key, _ := newKey("admin")
	apply := func(acls ...string) {
		t.Helper()
		values, _ := json.Marshal(map[string]any{"servers": c.seeds[0], "key": key, "acls": acls})
		check(t, os.WriteFile(variables, values, 0o600))
		launch(t, terraform, "apply", "-auto-approve").finish(t)
		launch(t, terraform, "plan", "-detailed-exitcode").finish(t) // it fails if it plans a change
	}
	produce := func() error {
		k := c.connect(kgo.SASL(listMechanisms("app", "secret")[0]))
		return k.ProduceSync(t.Context(), numbered("orders", 0)).FirstErr()
	}
	kept := []string{
		"User:app Read Topic Prefixed ord", "User:app Read Group Literal *",
		"User:app IdempotentWrite Cluster Literal kafka-cluster",
		"User:CN=etl,O=Acme All TransactionalID Prefixed etl-",
	}
	apply(append(kept, "User:app Write Topic Literal orders")...)
	check(t, produce())
	apply(kept...)
	wantError(t, produce(), kerr.TopicAuthorizationFailed)
	launch(t, terraform, "destroy", "-auto-approve").finish(t)
	c.asAdmin().wantACLs(anyACL())
}

func TestConsoleShowsLagAndEditsATopic(t *testing.T) {
	python, c := findTool(t, "kaskade")+"/bin/python", start(t, testcluster.New(t, 3))
	a, _ := c.connectAdmin()
	check(t, a.createReplicated("orders", 2, 3))
	c.send(spread("orders", 0, 100, 2)...)
	testwait.NoError(t, "the group has committed", func() error {
		w := c.dial(c.findCoordinator())
		return errors.Join(w.commit("g", "orders", place{0, 10}, ""), w.commit("g", "orders", place{1, 20}, ""))
	})
	// Nothing is inherited, so that the console reads no settings of the machine's user.
	command := []string{"env", "-i", "HOME=" + t.TempDir(), "LC_ALL=C.UTF-8", python, "testdata/console.py"}
	// The name, partitions, replicas, in-sync replicas, groups, members, records and lag.
	const want = "orders 2 3 3 1 0 ≈100 ≈70\norders 3 3 3 1 0 ≈100 ≈70\n"
	if got := launch(t, command, strings.Join(c.seeds, ",")).finish(t); got != want {
		t.Errorf("the console shows\n%swant\n%s", got, want)
	}
	a.wantConfigs("orders", "retention.ms=86400000")
}

// listToolSteps returns command lines of Kafka's tools, each with the patterns that its output must
// match. GROUP stands for the name of a group.
func listToolSteps() [][]string {
	const groups = "consumer.group.ConsumerGroupCommand "
	return [][]string{
		{
			"TopicCommand --create --topic t --partitions 2 --replication-factor 3 --config retention.ms=9000 " +
				"--config min.insync.replicas=2 --config segment.ms=60000",
			"Created topic t",
		},
		{"TopicCommand --alter --topic t --partitions 3"},
		{
			"ConfigCommand --alter --topic t --add-config cleanup.policy=compact --delete-config retention.ms",
			"Completed",
		},
		{"ConfigCommand --describe --topic t", "cleanup.policy=compact", "min.insync.replicas=2", "segment.ms=60000"},
		{"ConfigCommand --describe --entity-type brokers --all", `(?s)(default.replication.factor=3.*){3}`},
		{"ConfigCommand --describe --entity-type brokers"},
		{
			"TopicCommand --describe --topic t",
			"PartitionCount: 3\tReplicationFactor: 3\t", "cleanup.policy=compact", "min.insync.replicas=2",
			"segment.ms=60000", `Partition: 2\t.*Replicas: \d+,\d+,\d+\tIsr: \d+,\d+,\d+`,
		},
		{"TopicCommand --delete --topic t"},
		{"LogDirsCommand --describe --topic-list orders", `("partition":"orders-0","size":[1-9].*){3}`},
		{groups + "--group GROUP --topic orders --reset-offsets --to-earliest --execute", "NEW-OFFSET"},
		{groups + "--list", "^GROUP\n"},
		{groups + "--group GROUP --describe", `(GROUP +orders +[01] +0 +[1-9]\d* +[1-9].*\n){2}`},
		{groups + "--group GROUP --topic orders:0 --delete-offsets", `orders +0 +Successful`},
		{groups + "--all-groups --describe", `LAG.*\nGROUP +orders +1 +0 .*\s*$`},
		{groups + "--group GROUP --delete", "successful"},
		{
			"AclCommand --list",
			`resourceType=TOPIC, name=orders, patternType=PREFIXED.*\s+\(principal=User:billing, host=\*, operation=WRITE`,
			`resourceType=GROUP, name=GROUP, patternType=LITERAL.*\s+\(principal=User:billing,`,
		},
		{"AclCommand --add --allow-principal User:etl --consumer --topic orders --group etl"},
		{"AclCommand --remove --force --allow-principal User:etl --operation Describe --topic orders"},
		{"AclCommand --add --deny-principal User:* --operation Write --topic orders"},
		{"AclCommand --list", `User:etl, host=\*, operation=READ`, `User:\*, .*WRITE, permissionType=DENY`},
	}
}

func TestKafkaCommandLineTools(t *testing.T) {
	const group = "team/app größe"
	java, base := findJava(t, "kafka-java"), testcluster.New(t, 3)
	key, hash := newKey("admin")
	base.ClientConfig.Credential = client.StaticCredential(key)
	for _, b := range base.Brokers {
		b.AdminKeys = []access.KeyHash{hash}
	}
	c := start(t, base)
	c.addUser(&v1.User{Name: "billing", Grants: &v1.Grants{
		Write: []string{"orders*"}, Group: []string{access.EscapeGroup(group)},
	}})
	c.createPartitioned("orders", 2)
	c.writeNative("orders", 0, 100)
	const login = `org.apache.kafka.common.security.plain.PlainLoginModule\trequired\tusername="any"\tpassword=%q;`
	config := writeProperties(t, "security.protocol=SASL_PLAINTEXT sasl.mechanism=PLAIN",
		"sasl.jaas.config="+fmt.Sprintf(login, key))
	steps, args := listToolSteps(), []string{"testdata/Tools.java"}
	for _, step := range steps {
		words := append(strings.Fields(step[0]), "--bootstrap-server", c.seeds[0], "--command-config", config)
		args = append(args, "org.apache.kafka.tools."+strings.ReplaceAll(strings.Join(words, "\t"), "GROUP", group))
	}
	rest := launch(t, append([]string{"env", "LC_ALL=C.UTF-8"}, java...), args...).finish(t)
	for _, step := range steps {
		out, after, finished := strings.Cut(rest, "\f\n")
		rest = after
		if !finished || strings.Contains(out, "Error") {
			t.Errorf("%s printed %s", step[0], out)
		}
		for _, pattern := range step[1:] {
			if !regexp.MustCompile(pattern).MatchString(strings.ReplaceAll(out, group, "GROUP")) {
				t.Errorf("%s printed %s, want %q", step[0], out, pattern)
			}
		}
	}
}
