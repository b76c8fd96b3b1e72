// Buckets: the list, and the settings of one.

import { action, checkbox, field, select, textArea } from "../actions.js";
import { get } from "../api.js";
import { countUsage, objectsOf, sizeOf } from "../bucket_usage.js";
import { h } from "../dom.js";
import { count, dateTime, day, indented, number, sentence, size, words } from "../format.js";
import { link } from "../location.js";
import {
  banner, card, code, empty, facts, figure, fileName, fullness, jsonDocument, note, pager, searchBox, table, tags,
  volumePicker,
} from "../widgets.js";

export const title = "Buckets";
export const role = "administrator";
const GIB = 2 ** 30;
const METHODS = ["GET", "HEAD", "PUT", "POST", "DELETE"];
const EVENTS = { "s3:ObjectCreated:*": "Created", "s3:ObjectRemoved:*": "Deleted", "s3:LifecycleExpiration:*": "Expired" };

export async function load({ volume, name, search, from: after }) {
  const replies = name ? [get("/buckets/settings", { volume, name }), get("/targets")]
    : [get("/buckets", { volume, search, after }), get("/volumes")];
  const data = Object.assign(...(await Promise.all(replies)));
  countUsage(volume, (data.buckets ?? [data]).map((bucket) => bucket.name));
  return data;
}

const identity = ({ volume, name }) => ({ volume, name });
const inVolume = ({ volume }) => (volume === "default" ? undefined : volume);
const filesOf = (bucket) => link("files", { volume: inVolume(bucket), bucket: bucket.name });
const optional = { required: false };
const days = { type: "number", min: 1, max: 36_500, required: false };

const access = (bucket) =>
  bucket.public || bucket.shared ? h("span.badge.warning", "public") : h("span.badge", "keys only");

const retention = ({ retention: { mode, days: inDays, years } }) =>
  mode && `${sentence(mode.toLowerCase())} for ${years ? count(years, "year") : count(inDays, "day")}`;

/** An action that changes settings, which `settings` builds from the values of the form. */
const configure = (label, bucket, settings, details) =>
  bucket.writable && action(label, {
    path: "/buckets/settings", role, submit: "Save", done: () => "Settings saved",
    body: (values) => ({ ...identity(bucket), settings: settings(values) }), ...details,
  });

// The list

const create = (volume) =>
  action("Create bucket", {
    title: "Create a bucket", path: "/buckets", role, primary: true,
    text: "A bucket is a directory in the root of its volume. Its owner reaches it with an S3 key.",
    fields: () => [field("Name", "name", { maxlength: 255 }), field("Owner: a user name or uid", "user")],
    body: (values) => ({ ...values, volume }),
    done: () => "Bucket created",
  });

function remove(bucket) {
  const done = () => {
    location.hash = link("buckets", { volume: inVolume(bucket) });
    return "Bucket removed";
  };
  const details = { title: `Remove the bucket ${bucket.name}?`, body: identity(bucket), role, danger: true, done };
  return bucket.writable && action("Remove", bucket.mapped
    ? { ...details, path: "/buckets/remove", text: `The directory ${bucket.path} and its files stay.` }
    : { ...details, path: "/buckets/delete", text: "It must have no files and no versions. Its settings are lost." });
}

function usage({ quota }) {
  if (!quota) return "None";
  const [used, limit, format] = quota.bytes_max === null && quota.inodes_max !== null
    ? [quota.inodes, quota.inodes_max, number] : [quota.bytes, quota.bytes_max, size];
  return limit === null ? size(used) : h("div", `${format(used)} of ${format(limit)}`, fullness(used / limit));
}

function list(data, parameters, writable) {
  const features = (bucket) => Object.entries({
    versioning: bucket.versioning === "Enabled", "Object Lock": bucket.object_lock,
    lifecycle: bucket.lifecycle, CORS: bucket.cors, policy: bucket.policy, notifications: bucket.notifications,
  }).filter(([, isOn]) => isOn).map(([name]) => name);
  return card("All buckets", [
    table(data.buckets.map((bucket) => ({ ...bucket, writable })), {
      Bucket: (b) => [
        fileName("buckets", b.name, link("buckets", { volume: inVolume(b), name: b.name })),
        b.mapped && note(b.path), b.problem && h("p.error", "A setting has no effect"),
      ],
      Owner: (bucket) => bucket.owner,
      Access: access,
      Settings: (bucket) => features(bucket).length > 0 && tags(features(bucket)),
      ">Objects": (bucket) => objectsOf(bucket.name),
      ">Size": (bucket) => sizeOf(bucket.name),
      Quota: usage,
      Actions: (bucket) => [h("a.button", { href: filesOf(bucket) }, "Browse"), remove(bucket)],
    }, empty("buckets", parameters.search ? "Nothing matches" : "No buckets")),
    pager("buckets", parameters, data.next),
  ], volumePicker("buckets", data.volumes, parameters.volume), searchBox("buckets", parameters),
  writable && create(parameters.volume));
}

// Versioning, Object Lock, the quota and public access

const setting = (label, value, text, ...controls) =>
  figure(label, value, text, h("div.controls", controls));

function versioning(bucket) {
  const isOn = bucket.versioning === "Enabled";
  const verb = isOn ? "Suspend" : "Enable";
  return setting("Versioning", bucket.versioning || "Off",
    isOn ? "Replaced and deleted objects are kept" : "A replaced object is lost",
    !bucket.object_lock && configure(verb, bucket, () => ({ versioning: !isOn }), {
      title: `${verb} versioning in ${bucket.name}?`, submit: verb,
      text: isOn ? "Existing versions stay, but no new ones are kept."
        : "S3 and this console keep earlier versions. Changes on a mount create none.",
    }));
}

function objectLock(bucket) {
  const { object_lock: isOn, retention: now } = bucket;
  const modes = { "": "None", GOVERNANCE: "Governance: the owner can lift it", COMPLIANCE: "Compliance: nobody can lift it" };
  const settings = ({ mode, period, unit }) =>
    ({ object_lock: !isOn, retention: mode ? { mode, [unit]: Number(period) } : {} });
  return setting("Object Lock", isOn ? "On" : "Off",
    isOn ? retention(bucket) || "No default retention" : "Versions can be deleted",
    configure(isOn ? "Set retention" : "Enable", bucket, settings, {
      title: `${isOn ? "Set the default retention of" : "Enable Object Lock in"} ${bucket.name}`,
      text: `${isOn ? "" : "Object Lock and versioning can never be turned off again. "}The retention applies to objects that are stored from now on.`,
      danger: !isOn, confirm: !isOn && bucket.name,
      fields: () => [
        select("Default retention", "mode", modes, now.mode),
        h("div.fields", field("Period", "period", { ...days, required: true, value: now.days || now.years || 30 }),
          select("Unit", "unit", { days: "Days", years: "Years" }, now.years ? "years" : "days")),
      ],
    }));
}

function quota(bucket) {
  const { bytes, inodes, bytes_max: bytesMax, inodes_max: inodesMax } = bucket.quota ?? {};
  const limit = { type: "number", required: false, placeholder: "No limit" };
  const settings = (values) => ({ quota_bytes: Math.round(values.gib * GIB), quota_inodes: Number(values.inodes) });
  const used = bucket.quota ? `${size(bytes)} used · ${number(inodes)}${inodesMax ? ` of ${number(inodesMax)}` : ""} inodes`
    : "The bucket can grow freely";
  return setting("Quota", bytesMax ? size(bytesMax) : inodesMax ? "Inodes only" : "None",
    [bytesMax && fullness(bytes / bytesMax), used],
    configure("Set quota", bucket, settings, {
      title: `Set the quota of ${bucket.name}`,
      text: "It counts versions and unfinished uploads too. A limit below the usage blocks growth, but deletes nothing.",
      fields: () => h("div.fields",
        field("Space in GiB", "gib", { ...limit, min: 1 / GIB, step: "any", value: bytesMax && bytesMax / GIB }),
        field("Files and directories", "inodes", { ...limit, min: 1, value: inodesMax })),
    }));
}

function publication(bucket) {
  const verb = bucket.public ? "Make private" : bucket.shared ? "Make all public" : "Make public";
  const text = bucket.public ? "Everybody can list and read it" : bucket.shared ? "By its policy or ACL" : "Requests need an S3 key";
  return setting("Access", bucket.public || bucket.shared ? "Public" : "Keys only", text,
    bucket.writable && action(verb, {
      title: `${verb}: ${bucket.name}?`, path: "/buckets/public", role, danger: !bucket.public,
      body: { ...identity(bucket), public: !bucket.public },
      text: `${bucket.public ? "A policy or an ACL can still admit everybody."
        : "Everybody who reaches a gateway can list and read the current objects."} This takes six seconds.`,
    }));
}

// Rules

const editJson = (bucket, name, label, example = "") =>
  configure(example ? "Edit policy" : "Edit JSON", bucket, ({ text }) => ({ [name]: text.trim() }), {
    title: `Edit the ${label} of ${bucket.name}`,
    text: `This is the JSON that the AWS CLI takes. Empty text removes the ${label}.`,
    fields: () => textArea("JSON", "text", bucket[name] || example),
  });

/** A card for a list of rules. `newRule` builds one from the values of `fields`. */
function rules(bucket, { heading, name, label, member, columns, otherwise, text, fields, newRule, canAdd = true }) {
  const all = bucket[name] ? JSON.parse(bucket[name])[member] : [];
  const saved = (kept) => ({ [name]: kept.length ? JSON.stringify({ [member]: kept }) : "" });
  const drop = (rule) =>
    configure("Remove", bucket, () => saved(all.filter((other) => other !== rule)), {
      title: "Remove this rule?", text: `The other ${label} stay.`, submit: "Remove", danger: true,
    });
  return card(heading, table(all, { ...columns, Actions: drop }, note(otherwise)), editJson(bucket, name, label),
    canAdd && configure("Add rule", bucket, (values) => saved([...all, newRule(values)]), {
      title: `Add to the ${label} of ${bucket.name}`, text, fields,
    }));
}

function effects({ Expiration: current = {}, NoncurrentVersionExpiration: earlier, AbortIncompleteMultipartUpload: uploads }) {
  const kept = earlier?.NewerNoncurrentVersions;
  return h("div", [
    current.Days && `Objects after ${count(current.Days, "day")}`,
    current.Date && `Objects from ${day(Date.parse(current.Date))}`,
    current.ExpiredObjectDeleteMarker && "Delete markers without versions",
    earlier && `Earlier versions after ${count(earlier.NoncurrentDays, "day")}${kept ? `, except the newest ${kept}` : ""}`,
    uploads && `Unfinished uploads after ${count(uploads.DaysAfterInitiation, "day")}`,
  ].filter(Boolean).map((line) => h("p", line)));
}

function scope({ Prefix, Filter = { Prefix } }) {
  const { Prefix: prefix, ...others } = Filter.And ?? Filter;
  const isNarrower = Object.keys(others).length > 0;
  return h("div", prefix ? code(prefix) : !isNarrower && "All objects", isNarrower && note("by tags or size"));
}

const lifecycle = (bucket) =>
  rules(bucket, {
    heading: "Lifecycle rules", name: "lifecycle", label: "lifecycle rules", member: "Rules",
    otherwise: "Nothing expires.", text: "A gateway deletes what a rule selects, once a day. Leave a field empty to keep those.",
    columns: {
      Rule: (rule) => [h("strong", rule.ID), rule.Status !== "Enabled" && note("disabled")],
      "Applies to": scope, Deletes: effects,
    },
    fields: () => h("div.fields", field("Name", "id"), field("Prefix", "prefix", { ...optional, placeholder: "All objects" }),
      field("Delete objects after days", "current", days), field("Delete earlier versions after days", "earlier", days),
      field("Abort unfinished uploads after days", "uploads", days)),
    newRule: ({ id, prefix, current, earlier, uploads }) => ({
      ID: id, Status: "Enabled", Filter: { Prefix: prefix },
      ...(current && { Expiration: { Days: Number(current) } }),
      ...(earlier && { NoncurrentVersionExpiration: { NoncurrentDays: Number(earlier) } }),
      ...(uploads && { AbortIncompleteMultipartUpload: { DaysAfterInitiation: Number(uploads) } }),
    }),
  });

const cors = (bucket) =>
  rules(bucket, {
    heading: "CORS rules", name: "cors", label: "CORS rules", member: "CORSRules",
    otherwise: "The bucket admits no web pages of other sites by rules of its own.",
    text: "Pages of these origins may send S3 requests from a browser. The requests still need permission.",
    columns: {
      Origins: (rule) => rule.AllowedOrigins.map((origin) => h("p", origin)),
      Methods: (rule) => tags(rule.AllowedMethods),
      Headers: (rule) => rule.AllowedHeaders && tags(rule.AllowedHeaders),
    },
    fields: () => [
      field("Origins", "origins", { placeholder: "https://app.example.com" }),
      h("div.choices", METHODS.map((method) => checkbox(method, method, method === "GET"))),
      h("div.fields", field("Request headers", "headers", { ...optional, value: "*" }),
        field("Exposed headers", "exposed", { ...optional, value: "ETag" })),
    ],
    newRule: (values) => ({
      AllowedOrigins: words(values.origins), AllowedMethods: METHODS.filter((method) => values[method]),
      AllowedHeaders: words(values.headers), ExposeHeaders: words(values.exposed),
    }),
  });

function notifications(bucket) {
  const targets = bucket.targets.filter(({ volumes }) => volumes.includes(bucket.volume));
  const target = ({ QueueArn }) => {
    const name = QueueArn.split(":")[4];
    const known = targets.find((one) => one.name === name);
    return [h("strong", name), known ? note(known.origin) : h("p.error", "This site has no such target")];
  };
  const filters = ({ Filter }) =>
    Filter ? h("div", Filter.Key.FilterRules.map(({ Name, Value }) => h("p", `${sentence(Name)} `, code(Value)))) : "All objects";
  return rules(bucket, {
    heading: "Notification rules", name: "notifications", label: "notification rules", member: "QueueConfigurations",
    otherwise: ["No events are sent. ", !targets.length && ["Define a webhook first, with ", code("cfs s3 target add"), "."]],
    text: "The target learns the key of every object that the rule selects.", canAdd: targets.length > 0,
    columns: { Target: target, Events: (rule) => tags(rule.Events.map((name) => EVENTS[name] ?? name)), "Applies to": filters },
    fields: () => [
      select("Target", "arn", Object.fromEntries(targets.map(({ arn, name }) => [arn, name]))),
      h("div.choices", Object.entries(EVENTS).map(([name, label], at) => checkbox(label, name, at === 0))),
      h("div.fields", field("Prefix", "prefix", optional), field("Suffix", "suffix", optional)),
    ],
    newRule(values) {
      const FilterRules = ["prefix", "suffix"].filter((name) => values[name]).map((Name) => ({ Name, Value: values[Name] }));
      const Events = Object.keys(EVENTS).filter((name) => values[name]);
      return { QueueArn: values.arn, Events, ...(FilterRules.length && { Filter: { Key: { FilterRules } } }) };
    },
  });
}

function policy(bucket) {
  const resource = `arn:aws:s3:::${bucket.name}`;
  const reader = {
    Effect: "Allow", Principal: { AWS: "USER" }, Action: ["s3:ListBucket", "s3:GetObject"], Resource: [resource, `${resource}/*`],
  };
  const example = JSON.stringify({ Version: "2012-10-17", Statement: [reader] }, null, 2);
  const text = indented(bucket.policy);
  return card("Policy",
    text ? jsonDocument(text) : note("Only the policies of users, file permissions and ACLs apply."),
    text && configure("Remove policy", bucket, () => ({ policy: "" }), {
      title: `Remove the policy of ${bucket.name}?`, text: "Its grants and its denials end.", submit: "Remove", danger: true,
    }),
    editJson({ ...bucket, policy: text }, "policy", "policy", example));
}

function details(bucket) {
  const crumbs = h("span.crumbs", h("a", { href: link("buckets", { volume: inVolume(bucket) }) }, "All buckets"),
    h("span", "/"), h("a", { href: location.hash }, bucket.name));
  return [
    bucket.problem && banner("warning", "A setting has no effect", `${sentence(bucket.problem)}.`),
    card(crumbs, facts({
      Objects: objectsOf(bucket.name), Size: sizeOf(bucket.name), Owner: bucket.owner, Directory: bucket.path,
      Volume: bucket.volume, Created: dateTime(bucket.created_ms),
    }), h("a.button", { href: filesOf(bucket) }, "Browse"), remove(bucket)),
    h("div.figures.setting", versioning(bucket), objectLock(bucket), quota(bucket), publication(bucket)),
    lifecycle(bucket), notifications(bucket), cors(bucket), policy(bucket),
  ];
}

export const render = ({ status, data, parameters }) =>
  parameters.name ? details({ ...data, writable: !status.primary }) : list(data, parameters, !status.primary);
