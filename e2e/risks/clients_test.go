package risks

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/encoding/protojson"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

// need takes the results of exec.LookPath.
func (f *fixture) need(path string, err error) string {
	if err != nil {
		f.Skipf("THIS CLIENT IS NOT TESTED: %v", err)
	}
	return path
}

func startCurl(f *fixture) sender {
	curl := f.need(exec.LookPath("curl"))
	post := func(method, body string) *outcome {
		return f.run(nil, curl, "--silent", "--fail-with-body", "--header", "Content-Type: application/json",
			"--data", body, f.broker.URL()+"/malachi.v1."+method)
	}
	return func(r request) *outcome {
		var preview, change *outcome
		switch policy, update := f.policyChange(r), f.topicChange(r); {
		case policy != nil:
			preview = post("AdminService/PreviewPolicy", protojson.Format(policy))
			change = post("AdminService/UpdatePolicy", protojson.Format(policy))
		case update != nil:
			preview = post("AdminService/PreviewTopic", protojson.Format(&v1.PreviewTopicRequest{Update: update}))
			change = post("AdminService/UpdateTopic", protojson.Format(update))
		case r.action == "erase":
			return post("CompactionService/EraseKey",
				fmt.Sprintf(`{"topic": %q, "decodedKey": {"text": %q}}`, r.name, r.argument))
		case r.action == "purge":
			return post("AdminService/PurgeTopic", fmt.Sprintf(`{"name": %q, "uid": %q}`, r.name, f.uids[r.name]))
		default:
			return post("AdminService/DeleteTopic", fmt.Sprintf(`{"name": %q}`, r.name))
		}
		return &outcome{Text: preview.Text, Refused: change.Refused}
	}
}

func startCLI(f *fixture) sender {
	return func(r request) *outcome {
		setting := "--" + strings.ReplaceAll(r.argument, "_", "-")
		args := map[string][]string{
			"default":     {"policy", "update", "default", setting},
			"policy":      {"policy", "update", r.name, setting},
			"bind":        {"topic", "bind", r.name, r.otherPolicy()},
			"override":    {"topic", "override", r.name, r.argument},
			"partitions":  {"topic", "update", r.name, "--kafka-partitions", r.argument, "--accept", "all"},
			"partitioner": {"topic", "update", r.name, "--partitioner", r.argument, "--accept", "moved-keys"},
			"erase":       {"topic", "erase", r.name, "--key", r.argument},
			"delete":      {"topic", "delete", r.name},
			"purge":       {"topic", "purge", r.name, "--uid", f.uids[r.name]},
		}[r.action]
		if r.consent != unconfirmed {
			args = append(args, "--yes")
		}
		return f.malachi(args...)
	}
}

// form is the input of testdata/console.mjs.
type form struct {
	Route, Name string
	Steps       []step
}

// step enters a value into a control, or clicks it if there is none.
type step struct{ Selector, Value string }

func click(button string) step { return step{Selector: fmt.Sprintf("role=button[name=%q]", button)} }

func enter(role, label, value string) step {
	return step{fmt.Sprintf("dialog >> role=%s[name=%q]", role, label), value}
}

// chooseForm returns no steps if the console does not offer the request.
func chooseForm(r request) form {
	out := form{Route: "/topics/" + r.name + "/settings", Name: r.name}
	switch name, value, _ := strings.Cut(r.argument, "="); {
	case r.consent == unconfirmed:
	case r.action == "policy":
		out.Route = "/policies/" + r.name
		blank := strings.Replace(value, inherit, " ", 1)
		out.Steps = []step{{fmt.Sprintf("[aria-label=%q]", name), blank}, click("Preview")}
	case r.action == "bind":
		out.Steps = []step{{Selector: `dt:text-is("Policy") + dd button`}, enter("combobox", "Policy", r.otherPolicy())}
	case r.action == "override":
		out.Steps = []step{click("Add setting"), enter("textbox", "Setting", name), enter("textbox", "Value", value)}
	case r.action == "partitions" && r.argument != "0":
		out.Route = "/topics/" + r.name + "/partitions"
		out.Steps = []step{click("Add partitions"), enter("spinbutton", "Partitions", r.argument)}
	case r.action == "erase" && !r.isProtected:
		out.Steps = []step{click("Erase key"), enter("textbox", "Key", r.argument)}
	case r.action == "delete" && !r.isProtected:
		out.Steps = []step{click("Delete")}
	}
	return out
}

func startConsole(f *fixture) sender {
	const console, driver = "../../console", "testdata/console.mjs"
	f.need(exec.LookPath(console + "/node_modules/.bin/playwright"))
	testhost.DependOn(f.T, driver)
	cmd := exec.Command(f.need(exec.LookPath("node")), driver,
		console, f.need(exec.LookPath("chromium")), f.broker.URL())
	cmd.Stderr = f.Output()
	forms, err := cmd.StdinPipe()
	f.must(err)
	stdout, err := cmd.StdoutPipe()
	f.must(err)
	f.must(cmd.Start())
	f.Cleanup(func() {
		forms.Close()
		cmd.Wait()
	})
	outcomes := json.NewDecoder(stdout)
	return func(r request) (got *outcome) {
		if chosen := chooseForm(r); chosen.Steps != nil {
			f.must(json.NewEncoder(forms).Encode(chosen))
			f.must(outcomes.Decode(&got))
		}
		return got
	}
}

// describeResource returns the resource that a request changes, as it is afterwards.
func describeResource(r request) (kind string, attributes map[string]any) {
	toValues := func(pairs string) map[string]any {
		out := map[string]any{}
		for name, value := range parsePairs(pairs) {
			if name == "compaction" {
				out[name] = value == "on"
			} else if value != inherit {
				out[name] = value
			}
		}
		return out
	}
	topic := map[string]any{
		"policy": r.name, "deletion_protection": r.isProtected, "accept": []string{"moved-keys", "changed-offsets"},
	}
	switch r.action {
	case "default":
		return "malachi_storage_policy", toValues("replication_factor=1 segment_max_age=1s " + r.argument)
	case "policy":
		return "malachi_storage_policy", toValues("retention_max_age=off " + r.policy + " " + r.argument)
	case "bind":
		topic["policy"] = r.otherPolicy()
	case "override":
		topic["overrides"] = toValues(r.overrides + " " + r.argument)
	case "partitions":
		topic["kafka_partitions"] = r.argument
	case "partitioner":
		topic["partitioner"] = r.argument
	}
	return "malachi_topic", topic
}

func startTerraform(f *fixture) sender {
	const source = "../../terraform/provider"
	const configuration = `{
		"terraform": {"required_providers": {"malachi": {"source": "malachilog/malachi"}}},
		"import": [{"to": "%[1]s.it", "id": %[2]q}],
		"resource": {"%[1]s": {"it": %[3]s}}
	}`
	terraform, plugins := f.need(exec.LookPath("terraform")), f.TempDir()
	testhost.DependOn(f.T, source)
	build := exec.CommandContext(f.Context(), "go", "build", "-buildvcs=false", "-o", plugins, source+"/cmd/...")
	build.Stderr = f.Output()
	f.must(build.Run())
	rc := filepath.Join(plugins, "terraform.rc")
	f.must(os.WriteFile(rc, fmt.Appendf(nil,
		"provider_installation {\n  dev_overrides {\n    \"malachilog/malachi\" = %q\n  }\n}\n", plugins), 0o600))
	env := []string{"TF_CLI_CONFIG_FILE=" + rc, "CHECKPOINT_DISABLE=1"}
	return func(r request) *outcome {
		if r.consent == confirmed || r.action == "erase" || r.action == "purge" {
			return nil
		}
		// Terraform cannot make a policy with compaction inherit a retention. It also asks for a
		// hold where other clients have an override refused, which the provider's tests cover.
		if r.name == "table-inherits" || r.name == "protected-override" {
			return nil
		}
		kind, attributes := describeResource(r)
		attributes["name"] = r.subject()
		body, err := json.Marshal(attributes)
		f.must(err)
		dir := f.TempDir()
		text := fmt.Appendf(nil, configuration, kind, r.subject(), body)
		f.must(os.WriteFile(filepath.Join(dir, "main.tf.json"), text, 0o600))
		run := func(args ...string) *outcome {
			return f.run(env, terraform, append([]string{"-chdir=" + dir, args[0], "-no-color"}, args[1:]...)...)
		}
		plan := run("plan", "-out=saved") // the risks must be in the plan
		if plan.Refused {
			return plan
		}
		if applied := run("apply", "saved"); applied.Refused {
			return applied
		}
		if r.action == "delete" {
			return run("destroy", "-auto-approve")
		}
		if r.consent == either { // unlike the other clients, Terraform gets a hold in any topic
			policy := cmp.Or(map[string]string{"bind": r.otherPolicy()}[r.action], r.name)
			f.malachi("topic", "bind", r.name, policy, "--yes")
		}
		return plan
	}
}

func startKafka(f *fixture) sender {
	c, err := kgo.NewClient(kgo.SeedBrokers(f.broker.Kafka))
	f.must(err)
	f.Cleanup(c.Close)
	toOutcome := func(code int16, message *string) *outcome {
		if message == nil {
			return &outcome{Refused: code != 0}
		}
		return &outcome{Text: *message, Refused: code != 0}
	}
	const timeoutMillis = 60_000
	return func(r request) *outcome {
		switch name, value, _ := strings.Cut(r.argument, "="); {
		case r.action == "override" && strings.Contains(name, "."):
			entry := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Value: &value}
			if value == inherit {
				entry.Op, entry.Value = kmsg.IncrementalAlterConfigOpDelete, nil
			}
			req := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
				ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: r.name,
				Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{entry},
			}}}
			resp, err := req.RequestWith(f.Context(), c)
			f.must(err)
			return toOutcome(resp.Resources[0].ErrorCode, resp.Resources[0].ErrorMessage)
		case r.action == "partitions" && r.argument != "0":
			req := kmsg.CreatePartitionsRequest{TimeoutMillis: timeoutMillis}
			req.Topics = append(req.Topics,
				kmsg.CreatePartitionsRequestTopic{Topic: r.name, Count: f.topicChange(r).GetKafkaPartitions()})
			resp, err := req.RequestWith(f.Context(), c)
			f.must(err)
			got := toOutcome(resp.Topics[0].ErrorCode, resp.Topics[0].ErrorMessage)
			got.isNotOffered = r.risks == "MOVES_COMPACTED_KEYS"
			return got
		case r.action == "delete":
			req := kmsg.DeleteTopicsRequest{TimeoutMillis: timeoutMillis, TopicNames: []string{r.name}}
			req.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: &r.name}}
			resp, err := req.RequestWith(f.Context(), c)
			f.must(err)
			return toOutcome(resp.Topics[0].ErrorCode, resp.Topics[0].ErrorMessage)
		}
		return nil
	}
}
