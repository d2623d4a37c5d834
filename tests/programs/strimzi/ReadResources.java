import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.dataformat.yaml.YAMLMapper;
import io.fabric8.kubernetes.client.CustomResource;
import io.strimzi.api.kafka.model.common.Spec;
import io.strimzi.api.kafka.model.connector.KafkaConnector;
import io.strimzi.api.kafka.model.topic.KafkaTopic;

/** Reads YAML documents from stdin with Strimzi's model, and prints for each whether the model accepts it. */
public class ReadResources {
    public static void main(String[] arguments) throws Exception {
        YAMLMapper mapper = new YAMLMapper();
        for (JsonNode given : mapper.readerFor(JsonNode.class).<JsonNode>readValues(System.in).readAll()) {
            boolean topic = given.get("kind").asText().equals("KafkaTopic");
            CustomResource<? extends Spec, ?> read = topic
                ? mapper.treeToValue(given, KafkaTopic.class)
                : mapper.treeToValue(given, KafkaConnector.class);
            String version = given.get("apiVersion").asText().replace(KafkaTopic.RESOURCE_GROUP + "/", "");
            // The model keeps unknown fields instead of refusing them, and converts values of a wrong type.
            boolean valid = (topic ? KafkaTopic.VERSIONS : KafkaConnector.VERSIONS).contains(version)
                && given.size() == 4
                && read.getMetadata().getAdditionalProperties().isEmpty()
                && read.getSpec().getAdditionalProperties().isEmpty()
                && mapper.valueToTree(read.getSpec()).equals(given.get("spec"));
            System.out.println(read.getKind() + (valid ? " valid" : " invalid"));
        }
    }
}
