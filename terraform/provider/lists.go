package provider

import (
	"context"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/internal/values"
)

// list describes a data source that mirrors an API response.
type list struct {
	name, description string
	// field names the response's list of entries. If it is empty, the response itself is the data.
	field   string
	message proto.Message
	// fields maps the exposed fields to their descriptions.
	fields map[string]string
	// prefix enables filtering by name prefix.
	prefix bool
	// fetchPage requests one page.
	fetchPage func(ctx context.Context, c *cluster, prefix string, page *v1.PageRequest) (proto.Message, error)
}

var lists = []list{
	{
		name: "malachi_topics", description: "The topics, sorted by name.",
		field: "topics", message: &v1.Topic{}, prefix: true,
		fields: map[string]string{
			"name":                "Topic name.",
			"uid":                 "Unique ID, which changes if the topic is recreated.",
			"create_time":         "Creation time.",
			"meta_version":        "Increases with every change.",
			"labels":              "User-defined labels.",
			"deletion_protection": "Whether deletion is refused.",
			"initial_ranges":      "Number of ranges at creation.",
			"policy":              "Name of the topic's policy.",
			"active_ranges":       "Number of ranges that accept writes.",
			"min_ranges":          "Number of ranges at which automatic merges stop, or 0 if none was set.",
			"kafka_partitions":    "Number of Kafka partitions, or 0 for an elastic topic.",
			"partitioner":         "How Malachi's writers choose the Kafka partition of a key.",
			"overrides":           "Settings that replace those of the policy, such as `retention.ms`.",
			"repartitioned":       "Whether it has records from before its current number of partitions.",
			"compacted":           "Whether its policy or its overrides turn compaction on.",
			"keeps":               "Which records the topic's policy and overrides keep.",
			"hold_end_time":       "When the hold on an unconfirmed change ends; null without a hold.",
			"warnings":            "Settings that may not do what their author expects.",
			"legacy_behaviors":    "Settings whose effect depends on its history, until `malachi topic upgrade`.",

			"partitioner_provisional": "Whether the first native record with a key will still choose the partitioner.",
			"has_misplaced_keys":      "Whether a writer has put a key into another partition than the partitioner chooses.",
			"fitting_partitioner":     "With misplaced keys: the partitioner that fits them, if there is one.",
			"held_until_confirmed":    "Whether a shorter inherited retention waits for a confirmation.",

			"mirror": "Null unless the topic is or was a mirror. It has `state` (`copying`, `interrupted` or " +
				"`promoted`), `source_cluster` and `source_topic_id`.",
		},
		fetchPage: func(ctx context.Context, c *cluster, prefix string, page *v1.PageRequest) (proto.Message, error) {
			return c.Admin().ListTopics(ctx, &v1.ListTopicsRequest{Prefix: prefix, Page: page})
		},
	},
	{
		name: "malachi_storage_policies", description: "The policies, sorted by name.",
		field: "policies", message: &v1.Policy{},
		fields: map[string]string{
			"name":      "Policy name.",
			"version":   "Increases with every change.",
			"settings":  "Explicit settings; null means inherited.",
			"effective": "All settings after inheritance.",
			"origins":   "Source of each setting: `policy`, `default` or `built in`.",
			"quorum":    "Number of replicas that must fsync a write.",
			"warnings":  "Settings that may not do what their author expects.",
		},
		fetchPage: func(ctx context.Context, c *cluster, _ string, page *v1.PageRequest) (proto.Message, error) {
			return c.Admin().ListPolicies(ctx, &v1.ListPoliciesRequest{Page: page})
		},
	},
	{
		name: "malachi_brokers", description: "Brokers of the cluster.", field: "brokers", message: &v1.Broker{},
		fields: map[string]string{
			"id":   "Broker ID.",
			"boot": "Number of times the broker has started.",
			"state": "`serving`, `degraded`, `storage_failed`, `disk_full` or `disk_hung`; " +
				"empty if unreachable.",
			"disk_free_bytes":      "Free space on the data disk.",
			"disk_total_bytes":     "Size of the data disk.",
			"administrative_state": "`active`, `draining` or `decommissioning`.",
			"alive":                "Whether the responding broker considers this broker alive.",
			"absent":               "How long the broker has been offline.",
			"addresses":            "`api`, `ops`, `rpc`, `raft` and `gossip`, as host:port.",
			"attributes":           "Attributes such as `zone`.",
			"name":                 "The name under which the status, the console and the metrics show it.",
			"slot":                 "The name of its place in the deployment, or empty.",
			"version":              "Software version.",
			"level":                "Highest supported feature level.",
			"waits":                "Blockers of a drain or decommission.",
		},
		fetchPage: fetchClusterStatus,
	},
	{
		name: "malachi_cluster", description: "Cluster-wide properties.", message: &v1.GetClusterStatusResponse{},
		fields: map[string]string{
			"access_mode":  "`open`, `audit` or `enforce`.",
			"cluster_name": "The `cluster_name` setting of the responding broker.",
			"cluster_id":   "Cluster ID.",
			"level":        "Feature level.",
			"vnodes":       "Number of metadata shards.",
			"version":      "Software version of the responding broker.",
		},
		fetchPage: fetchClusterStatus,
	},
}

func fetchClusterStatus(ctx context.Context, c *cluster, _ string, page *v1.PageRequest) (proto.Message, error) {
	return c.Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{Page: page})
}

// source serves a list to Terraform.
type source struct {
	list
	cluster *cluster
}

// Metadata implements datasource.DataSource.
func (s *source) Metadata(_ context.Context, _ datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = s.name
}

// Configure implements datasource.DataSourceWithConfigure.
func (s *source) Configure(_ context.Context, req datasource.ConfigureRequest, _ *datasource.ConfigureResponse) {
	s.cluster, _ = req.ProviderData.(*cluster)
}

// Schema implements datasource.DataSource.
func (s *source) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	fields := map[string]schema.Attribute{}
	for name, description := range s.fields {
		fields[name] = computedAttribute(
			typeOf(s.message.ProtoReflect().Descriptor().Fields().ByName(protoreflect.Name(name))), description)
	}
	resp.Schema = schema.Schema{Description: s.description, Attributes: fields}
	if s.field != "" {
		resp.Schema.Attributes = map[string]schema.Attribute{
			s.field: schema.ListNestedAttribute{
				Computed:     true,
				NestedObject: schema.NestedAttributeObject{Attributes: fields},
				Description:  "The matching entries.",
			},
		}
	}
	if s.prefix {
		resp.Schema.Attributes["prefix"] = schema.StringAttribute{
			Optional: true, Description: "List only names with this prefix.",
		}
	}
}

// Read implements datasource.DataSource.
func (s *source) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	var prefix types.String
	if s.prefix {
		at := path.Root("prefix")
		resp.Diagnostics.Append(req.Config.GetAttribute(ctx, at, &prefix)...)
		resp.Diagnostics.Append(resp.State.SetAttribute(ctx, at, prefix)...)
	}
	entries := []attr.Value{}
	for page := (&v1.PageRequest{PageSize: 1000}); ; {
		response, err := callWithRetry(ctx, s.cluster, callTimeout, "read "+s.name,
			func(ctx context.Context) (proto.Message, error) {
				return s.fetchPage(ctx, s.cluster, prefix.ValueString(), page)
			})
		if err != nil {
			resp.Diagnostics.AddError(errorText(err), "")
			return
		}
		m := response.ProtoReflect()
		if s.field == "" {
			for name, v := range s.valuesOf(m) {
				resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root(name), v)...)
			}
			return
		}
		all := m.Get(m.Descriptor().Fields().ByName(protoreflect.Name(s.field))).List()
		for i := range all.Len() {
			entries = append(entries, types.ObjectValueMust(s.types(), s.valuesOf(all.Get(i).Message())))
		}
		if page.PageToken = m.Get(m.Descriptor().Fields().ByName("next_page_token")).String(); page.PageToken == "" {
			break
		}
	}
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root(s.field),
		types.ListValueMust(types.ObjectType{AttrTypes: s.types()}, entries))...)
}

func (l list) types() map[string]attr.Type {
	out := map[string]attr.Type{}
	for name := range l.fields {
		out[name] = typeOf(l.message.ProtoReflect().Descriptor().Fields().ByName(protoreflect.Name(name)))
	}
	return out
}

func (l list) valuesOf(m protoreflect.Message) map[string]attr.Value {
	out := map[string]attr.Value{}
	for name := range l.fields {
		f := m.Descriptor().Fields().ByName(protoreflect.Name(name))
		out[name] = valueOf(f, m.Get(f), m.Has(f))
	}
	return out
}

// settingTypes returns the Terraform type of each policy setting.
func settingTypes() map[string]attr.Type {
	out := map[string]attr.Type{}
	for _, f := range settings.All {
		out[f.Name] = settingValue(f, &v1.PolicySettings{}).Type(context.Background())
	}
	return out
}

func computedAttribute(t attr.Type, description string) schema.Attribute {
	switch t := t.(type) {
	case types.ListType:
		return schema.ListAttribute{Computed: true, ElementType: t.ElemType, Description: description}
	case types.MapType:
		return schema.MapAttribute{Computed: true, ElementType: t.ElemType, Description: description}
	case types.ObjectType:
		return schema.ObjectAttribute{Computed: true, AttributeTypes: t.AttrTypes, Description: description}
	}
	switch t {
	case types.BoolType:
		return schema.BoolAttribute{Computed: true, Description: description}
	case types.Int64Type:
		return schema.Int64Attribute{Computed: true, Description: description}
	}
	return schema.StringAttribute{Computed: true, Description: description}
}

// typeOf maps an API field to its Terraform type. Times and durations become strings.
func typeOf(f protoreflect.FieldDescriptor) attr.Type {
	switch {
	case f.IsMap():
		return types.MapType{ElemType: types.StringType}
	case f.IsList():
		return types.ListType{ElemType: types.StringType}
	}
	switch f.Kind() {
	case protoreflect.BoolKind:
		return types.BoolType
	case protoreflect.StringKind, protoreflect.EnumKind:
		return types.StringType
	case protoreflect.MessageKind:
		if f.Message().FullName() == (*v1.PolicySettings)(nil).ProtoReflect().Descriptor().FullName() {
			return types.ObjectType{AttrTypes: settingTypes()}
		}
		if f.Message().FullName() == mirrorObject.message.ProtoReflect().Descriptor().FullName() {
			return types.ObjectType{AttrTypes: mirrorObject.types()}
		}
		return types.StringType
	}
	return types.Int64Type
}

func valueOf(f protoreflect.FieldDescriptor, v protoreflect.Value, has bool) attr.Value {
	switch {
	case f.IsMap():
		all := map[string]attr.Value{}
		v.Map().Range(func(k protoreflect.MapKey, v protoreflect.Value) bool {
			all[k.String()] = types.StringValue(v.String())
			return true
		})
		return types.MapValueMust(types.StringType, all)
	case f.IsList():
		all := []attr.Value{}
		for i := range v.List().Len() {
			all = append(all, types.StringValue(formatElement(v.List().Get(i))))
		}
		return types.ListValueMust(types.StringType, all)
	}
	switch f.Kind() {
	case protoreflect.BoolKind:
		return types.BoolValue(v.Bool())
	case protoreflect.StringKind:
		return types.StringValue(v.String())
	case protoreflect.EnumKind:
		if known := f.Enum().Values().ByNumber(v.Enum()); has && known != nil {
			return types.StringValue(strings.ToLower(string(known.Name())))
		}
		return types.StringNull()
	case protoreflect.Int32Kind, protoreflect.Int64Kind:
		return types.Int64Value(v.Int())
	case protoreflect.Uint32Kind, protoreflect.Uint64Kind:
		return types.Int64Value(int64(v.Uint()))
	}
	switch m := v.Message().Interface().(type) {
	case *v1.PolicySettings:
		all := map[string]attr.Value{}
		for _, s := range settings.All {
			all[s.Name] = settingValue(s, m)
		}
		return types.ObjectValueMust(settingTypes(), all)
	case *v1.TopicMirror:
		if !has {
			return types.ObjectNull(mirrorObject.types())
		}
		return types.ObjectValueMust(mirrorObject.types(), mirrorObject.valuesOf(v.Message()))
	case *timestamppb.Timestamp:
		if has {
			return types.StringValue(m.AsTime().Format(time.RFC3339Nano))
		}
	case *durationpb.Duration:
		if has {
			return types.StringValue(values.DurationText(m.AsDuration()))
		}
	}
	return types.StringNull()
}

// formatElement names a legacy behavior by its setting.
func formatElement(v protoreflect.Value) string {
	if m, ok := v.Interface().(protoreflect.Message); ok {
		if behavior, ok := m.Interface().(*v1.LegacyBehavior); ok {
			return behavior.GetSetting()
		}
	}
	return v.String()
}
